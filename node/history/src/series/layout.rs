//! The tables of the traffic history. Their numbers, names and intervals are part of the stored format.

pub const MINUTE_MS: u64 = 60_000;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// The interval of the finest tables.
pub const SAMPLE_INTERVAL_MS: u64 = 10_000;
/// The length of any 13 months.
pub const RETENTION_MS: u64 = 397 * DAY_MS;
/// The origin of the cluster-wide totals that releases up to 0.9.0 have recorded. No node has this ID.
pub const IMPORTED_ORIGIN: u64 = 0;

/// The name, the interval, the time per file, and the retention of each table.
const TABLES: [(&str, u64, u64, u64); 11] = [
    ("services-10s", SAMPLE_INTERVAL_MS, 30 * MINUTE_MS, 2 * HOUR_MS),
    ("services-1m", MINUTE_MS, 3 * HOUR_MS, 18 * HOUR_MS),
    ("services-5m", 5 * MINUTE_MS, 12 * HOUR_MS, 14 * DAY_MS),
    ("services-1h", HOUR_MS, 16 * DAY_MS, RETENTION_MS),
    ("services-1d", DAY_MS, 32 * DAY_MS, RETENTION_MS),
    ("backends-10s", SAMPLE_INTERVAL_MS, 30 * MINUTE_MS, 2 * HOUR_MS),
    ("backends-1m", MINUTE_MS, 3 * HOUR_MS, 18 * HOUR_MS),
    ("backends-5m", 5 * MINUTE_MS, 12 * HOUR_MS, 14 * DAY_MS),
    ("backends-1h", HOUR_MS, 4 * DAY_MS, 62 * DAY_MS),
    ("backends-1d", DAY_MS, 4 * DAY_MS, 62 * DAY_MS),
    ("journal", DAY_MS, 32 * DAY_MS, RETENTION_MS),
];

/// One kind of content at one resolution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Table(u8);

/// The tables with one kind of content, finest first.
pub type Resolutions = [Table; 5];
/// Rows whose key is the internal name of a service.
pub const SERVICES: Resolutions = [Table(0), Table(1), Table(2), Table(3), Table(4)];
/// Rows whose key is `service/backend`, with internal names.
pub const BACKENDS: Resolutions = [Table(5), Table(6), Table(7), Table(8), Table(9)];
/// The table into which the totals of releases up to 0.9.0 fit.
pub const IMPORT_TABLE: Table = SERVICES[2];
/// Each day's outages, moves and changes, as JSON lines.
pub const JOURNAL: Table = Table(10);
/// The order in which the tables give up their oldest files at the size limit. Detail goes before any period does.
pub const EVICTION_ORDER: [Table; 11] = [
    BACKENDS[0],
    BACKENDS[2],
    BACKENDS[1],
    SERVICES[0],
    SERVICES[2],
    SERVICES[1],
    BACKENDS[3],
    SERVICES[3],
    BACKENDS[4],
    JOURNAL,
    SERVICES[4],
];

impl Table {
    /// Returns `None` for a table of a later release.
    pub fn from_number(number: u32) -> Option<Table> {
        ((number as usize) < TABLES.len()).then_some(Table(number as u8))
    }

    pub fn number(self) -> u32 {
        self.0.into()
    }

    pub fn name(self) -> &'static str {
        TABLES[usize::from(self.0)].0
    }

    pub fn interval_ms(self) -> u64 {
        TABLES[usize::from(self.0)].1
    }

    pub fn segment_ms(self) -> u64 {
        TABLES[usize::from(self.0)].2
    }

    pub fn retention_ms(self) -> u64 {
        TABLES[usize::from(self.0)].3
    }

    /// Returns the table that sums up this one.
    pub fn coarser(self) -> Option<Table> {
        (self.interval_ms() < DAY_MS).then_some(Table(self.0 + 1))
    }

    /// Returns the table that this one sums up.
    pub fn finer(self) -> Option<Table> {
        (self != JOURNAL && self.interval_ms() > SAMPLE_INTERVAL_MS).then(|| Table(self.0 - 1))
    }
}

/// Identifies what one balancer has recorded in one interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockKey {
    pub table: Table,
    /// The ID of the balancer, or [`IMPORTED_ORIGIN`].
    pub origin: u64,
    pub start_ms: u64,
}

impl BlockKey {
    /// Returns the key of the block that contains the time `at_ms`.
    pub fn at(table: Table, origin: u64, at_ms: u64) -> BlockKey {
        BlockKey { table, origin, start_ms: round_down(at_ms, table.interval_ms()) }
    }

    pub fn end_ms(self) -> u64 {
        self.start_ms.saturating_add(self.table.interval_ms())
    }

    /// Returns the first possible key of this block's file, which also identifies the file.
    pub fn segment(self) -> BlockKey {
        BlockKey { start_ms: round_down(self.start_ms, self.table.segment_ms()), ..self }
    }

    /// Returns the key of the coarser block that includes this one.
    pub fn parent(self) -> Option<BlockKey> {
        Some(BlockKey::at(self.table.coarser()?, self.origin, self.start_ms))
    }
}

/// Rounds a time down to a multiple of `step_ms`.
pub fn round_down(at_ms: u64, step_ms: u64) -> u64 {
    at_ms - at_ms % step_ms
}
