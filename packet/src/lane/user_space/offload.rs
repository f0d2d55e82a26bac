//! Reads and changes the offload settings of a network interface (ethtool(8)).

use std::io;

use super::sys;

const ETHTOOL_GTXCSUM: u32 = 0x16;
const ETHTOOL_GTSO: u32 = 0x1e;
const ETHTOOL_GGSO: u32 = 0x23;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETHTOOL_GGRO: u32 = 0x2b;
/// `ETH_FLAG_LRO`.
const FLAG_LRO: u32 = 1 << 15;

/// The offload settings of an interface. A field is `None` if the driver does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffloadSettings {
    /// Large receive offload. It merges segments irreversibly, so it is incompatible with
    /// forwarding.
    pub lro: Option<bool>,
    /// Generic receive offload.
    pub gro: Option<bool>,
    /// Generic segmentation offload.
    pub gso: Option<bool>,
    /// TCP segmentation offload.
    pub tso: Option<bool>,
    /// Transmit checksum offload.
    pub tx_checksum: Option<bool>,
}

impl OffloadSettings {
    /// Reads the offload settings from the interface's driver.
    pub fn read(interface: &str) -> OffloadSettings {
        let flag = |command| sys::ethtool_value(interface, command, 0).ok().map(|v| v != 0);
        OffloadSettings {
            lro: sys::ethtool_value(interface, ETHTOOL_GFLAGS, 0).ok().map(|v| v & FLAG_LRO != 0),
            gro: flag(ETHTOOL_GGRO),
            gso: flag(ETHTOOL_GGSO),
            tso: flag(ETHTOOL_GTSO),
            tx_checksum: flag(ETHTOOL_GTXCSUM),
        }
    }

    /// Formats the settings for logs, for example `gro on, gso on, tso on, tx-checksum on, lro
    /// off`.
    pub fn describe(&self) -> String {
        let word = |v: Option<bool>| match v {
            Some(true) => "on",
            Some(false) => "off",
            None => "unknown",
        };
        format!(
            "offloads: gro {}, gso {}, tso {}, tx-checksum {}, lro {}",
            word(self.gro),
            word(self.gso),
            word(self.tso),
            word(self.tx_checksum),
            word(self.lro)
        )
    }
}

/// Returns whether an interface has large receive offload turned on.
pub fn is_lro_enabled(interface: &str) -> bool {
    sys::ethtool_value(interface, ETHTOOL_GFLAGS, 0).is_ok_and(|flags| flags & FLAG_LRO != 0)
}

/// Disables large receive offload. Frames merged by LRO carry no segment size, so they cannot be
/// segmented again.
///
/// # Errors
/// The driver rejects the change.
pub fn disable_lro(interface: &str) -> io::Result<()> {
    let flags = sys::ethtool_value(interface, ETHTOOL_GFLAGS, 0)?;
    sys::ethtool_value(interface, ETHTOOL_SFLAGS, flags & !FLAG_LRO).map(|_| ())
}
