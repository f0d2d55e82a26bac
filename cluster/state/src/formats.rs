//! Determines which replication format a command or state needs, so that two consecutive releases
//! can form one cluster.
//!
//! A reader ignores an unknown field and stops at an unknown keyword. In both cases its state would
//! diverge. The first byte of replicated data is therefore the lowest format that can express the
//! data, which is 1 as long as no newer feature is used. The leader replicates nothing that a
//! member cannot read (`LeaseStateMachine::unsupported_command_reason`), and rejects such a request until
//! all nodes are upgraded.
//!
//! The keys and keywords of each format are listed in `cluster/state/formats`, in files that the release
//! itself generated. A new field of a command, service or backend only needs
//! `#[serde(default, skip_serializing_if = "…")]` with a default that preserves the old behaviour.
//! The newer format is then needed only when the field is used. A configuration that is only valid
//! under a relaxed rule needs it too ([`super::relaxed_rules`]). To start a new format, add the lists for
//! the current one and increment [`NEWEST_REPLICATION_FORMAT`].

use std::collections::HashMap;
use std::fmt;
use std::sync::LazyLock;

use serde::de::{DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// The newest replication format that this release can read.
pub const NEWEST_REPLICATION_FORMAT: u8 = 13;
const _: () = assert!(NEWEST_REPLICATION_FORMAT as u32 == komainu_proto::CLIENT_FORMAT);
/// The replication format of the first release. A node whose heartbeats name no format is assumed
/// to use this one.
pub const FIRST_REPLICATION_FORMAT: u8 = 1;

/// The reason why replicated data cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A newer version wrote the data.
    #[error(
        "the data has format {format}, but this version of komainu ({}) only reads formats up to {known}: upgrade this node; nothing was changed",
        env!("CARGO_PKG_VERSION")
    )]
    UnsupportedFormat {
        /// The format of the data.
        format: u8,
        /// The newest replication format that this release can read.
        known: u8,
    },
    /// The data is damaged.
    #[error("the encoded cluster data is damaged: {0}")]
    Damaged(String),
}

/// The JSON key paths that one version of the replication format allows. Each path maps to its
/// allowed enum values.
struct AllowedJsonKeys(HashMap<&'static str, &'static str>);

/// The allowed JSON keys and enum values for each older version of the replication format. The
/// versions start at [`FIRST_REPLICATION_FORMAT`] and exclude [`NEWEST_REPLICATION_FORMAT`].
pub(super) struct JsonKeysByFormatVersion(
    [AllowedJsonKeys; (NEWEST_REPLICATION_FORMAT - FIRST_REPLICATION_FORMAT) as usize],
);

/// The JSON keys and enum values that commands may contain in each earlier replication format.
pub(super) static COMMAND_KEYS_BY_FORMAT: LazyLock<JsonKeysByFormatVersion> = LazyLock::new(|| {
    JsonKeysByFormatVersion([
        AllowedJsonKeys::parse(include_str!("../formats/v1-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v2-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v3-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v4-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v5-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v6-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v7-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v8-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v9-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v10-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v11-command-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v12-command-keys.txt")),
    ])
});
/// The JSON keys and enum values that the replicated state may contain in each earlier replication
/// format.
pub(super) static STATE_KEYS_BY_FORMAT: LazyLock<JsonKeysByFormatVersion> = LazyLock::new(|| {
    JsonKeysByFormatVersion([
        AllowedJsonKeys::parse(include_str!("../formats/v1-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v2-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v3-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v4-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v5-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v6-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v7-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v8-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v9-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v10-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v11-state-keys.txt")),
        AllowedJsonKeys::parse(include_str!("../formats/v12-state-keys.txt")),
    ])
});

/// Parses the lists of keys for commands now, which spares the first command a few milliseconds.
pub fn load_command_keys() {
    LazyLock::force(&COMMAND_KEYS_BY_FORMAT);
}

impl AllowedJsonKeys {
    /// Parses a list of JSON key paths, one per line. The allowed enum values may follow each path.
    fn parse(text: &'static str) -> AllowedJsonKeys {
        AllowedJsonKeys(text.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))).collect())
    }

    /// Returns the path of the first value in `json` that this format cannot express.
    fn first_unknown_key(&self, json: &[u8]) -> Option<String> {
        self.search(json, true)
    }

    fn search(&self, json: &[u8], checks_keywords: bool) -> Option<String> {
        let mut search = UnknownJsonKeyFinder {
            checks_keywords,
            known_keys: self,
            current_json_path: String::new(),
            keywords: "",
            is_inside_unknown_key: false,
            first_unknown_path: None,
        };
        let mut reader = serde_json::Deserializer::from_slice(json);
        // This process has just serialised the JSON, so an error only means that the search has ended early.
        let _ = ValueVisitor(&mut search).deserialize(&mut reader);
        search.first_unknown_path
    }
}

impl JsonKeysByFormatVersion {
    /// Returns the lowest replication format from `least` on that can express `json`.
    pub(super) fn required_format(&self, json: &[u8], least: u8) -> u8 {
        // The search takes long if the JSON has large address lists.
        if least == NEWEST_REPLICATION_FORMAT {
            return least;
        }
        self.min_format_version_for_json(json).max(least)
    }

    /// Returns the lowest replication format that can express `json`.
    fn min_format_version_for_json(&self, json: &[u8]) -> u8 {
        let found = (FIRST_REPLICATION_FORMAT..)
            .zip(&self.0)
            .find(|(_, known)| known.first_unknown_key(json).is_none());
        found.map_or(NEWEST_REPLICATION_FORMAT, |(format, _)| format)
    }

    /// Returns the path of the first value in `json` that `format` cannot express. Format 0 is
    /// treated as [`FIRST_REPLICATION_FORMAT`].
    pub(super) fn first_unknown_key(&self, json: &[u8], format: u8) -> Option<String> {
        self.keys_of(format)?.first_unknown_key(json)
    }

    /// Like [`Self::first_unknown_key`], but accepts any keyword in a known field.
    pub(super) fn first_unknown_field(&self, json: &[u8], format: u8) -> Option<String> {
        self.keys_of(format)?.search(json, false)
    }

    fn keys_of(&self, format: u8) -> Option<&AllowedJsonKeys> {
        self.0.get(usize::from(format.saturating_sub(FIRST_REPLICATION_FORMAT)))
    }
}

/// Returns the JSON that follows the format byte of a command or state.
///
/// # Errors
/// Fails if the data is empty or has a newer format.
pub(crate) fn strip_format_version_byte(data: &[u8]) -> Result<&[u8], DecodeError> {
    match data.split_first() {
        Some((FIRST_REPLICATION_FORMAT..=NEWEST_REPLICATION_FORMAT, json)) => Ok(json),
        Some((&format, _)) => {
            Err(DecodeError::UnsupportedFormat { format, known: NEWEST_REPLICATION_FORMAT })
        }
        None => Err(DecodeError::Damaged("the format byte is missing".to_owned())),
    }
}

struct UnknownJsonKeyFinder<'k> {
    known_keys: &'k AllowedJsonKeys,
    checks_keywords: bool,
    current_json_path: String,
    /// The enum values that the current path allows, or an empty string if it allows any text.
    keywords: &'static str,
    is_inside_unknown_key: bool,
    first_unknown_path: Option<String>,
}

impl UnknownJsonKeyFinder<'_> {
    fn record_unknown_path(&mut self, place: String) {
        self.first_unknown_path.get_or_insert(place);
    }

    /// Returns the enum values of the current path, or `None` if the path is unknown.
    fn look_up_current_path(&self) -> Option<&'static str> {
        self.known_keys.0.get(self.current_json_path.as_str()).copied()
    }

    /// Returns whether the keys of the current object are names that users have chosen.
    fn is_at_map_by_name(&mut self) -> bool {
        let len: usize = self.current_json_path.len();
        self.current_json_path.extend([".", ANY_NAME]);
        let is_known: bool = self.look_up_current_path().is_some();
        self.current_json_path.truncate(len);
        is_known
    }

    /// Returns whether the rest of the JSON cannot change the result. Data that needs a recent format is
    /// searched once for each older one, so these searches must not read all of it.
    fn has_final_result(&self) -> bool {
        self.first_unknown_path.is_some() && !self.is_inside_unknown_key
    }
}

/// A serde visitor that returns whether a JSON value is non-empty. `null`, 0, `false` and empty
/// values count as empty, because they mean the same as an absent field.
struct ValueVisitor<'s, 'k>(&'s mut UnknownJsonKeyFinder<'k>);

impl<'de> DeserializeSeed<'de> for ValueVisitor<'_, '_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<bool, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueVisitor<'_, '_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_bool<E>(self, value: bool) -> Result<bool, E> {
        Ok(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<bool, E> {
        Ok(value != 0)
    }

    fn visit_i64<E>(self, value: i64) -> Result<bool, E> {
        Ok(value != 0)
    }

    fn visit_f64<E>(self, value: f64) -> Result<bool, E> {
        Ok(value != 0.0)
    }

    fn visit_str<E>(self, value: &str) -> Result<bool, E> {
        let UnknownJsonKeyFinder { keywords: words, current_json_path: path, .. } = &*self.0;
        let is_unknown = !words.is_empty() && !words.split(' ').any(|w| w == value);
        // A `Change` variant without fields is serialised as a plain string. Older replication
        // formats have no such variant, so they never support a string in the `change` field.
        if (is_unknown && self.0.checks_keywords) || path == JSON_PATH_OF_CHANGE_FIELD {
            let place = format!("{path} = \"{value}\"");
            self.0.record_unknown_path(place);
        }
        Ok(!value.is_empty())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        let len = self.0.current_json_path.len();
        self.0.current_json_path.push_str("[]");
        let keywords: &str = self.0.look_up_current_path().unwrap_or_default();
        self.0.keywords = keywords;
        let mut any = false;
        while list.next_element_seed(ValueVisitor(&mut *self.0))?.is_some() {
            // An element that is a list or an object has replaced the keywords.
            self.0.keywords = keywords;
            any = true;
        }
        self.0.current_json_path.truncate(len);
        Ok(any)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<bool, A::Error> {
        let len = self.0.current_json_path.len();
        let has_names_as_keys = self.0.is_at_map_by_name();
        let is_inside_unknown_key: bool = self.0.is_inside_unknown_key;
        let mut any = false;
        while let Some(key) = map.next_key::<String>()? {
            self.0.current_json_path.push('.');
            self.0.current_json_path.push_str(if has_names_as_keys { ANY_NAME } else { &key });
            if FIELDS_OLDER_RELEASES_MAY_DROP.contains(&self.0.current_json_path.as_str()) {
                map.next_value::<IgnoredAny>()?;
                self.0.current_json_path.truncate(len);
                continue;
            }
            let keywords: Option<&str> = self.0.look_up_current_path();
            let is_known: bool = keywords.is_some();
            self.0.keywords = keywords.unwrap_or_default();
            self.0.is_inside_unknown_key = is_inside_unknown_key || !is_known;
            // For an unknown key, report the key itself and not a path inside its value.
            let before = self.0.first_unknown_path.is_some();
            let is_significant = map.next_value_seed(ValueVisitor(&mut *self.0))?;
            if !is_known && (is_significant || key == KEY_THAT_IS_ON_BY_DEFAULT) && !before {
                self.0.first_unknown_path = Some(self.0.current_json_path.clone());
            }
            self.0.is_inside_unknown_key = is_inside_unknown_key;
            if self.0.has_final_result() {
                return Err(A::Error::custom("the search has found an unknown key"));
            }
            any |= is_significant || is_known;
            self.0.current_json_path.truncate(len);
        }
        Ok(any)
    }
}

/// The JSON paths of new fields that an earlier release may safely drop. Either an older field
/// holds the same information as text, or this release can work without the field. These fields do
/// not require a newer replication format.
///
/// A release that knows such a field parses it. The field must therefore accept unknown contents, as
/// `data` does, or report the format of its contents, as [`super::Lineage::required_format`] does.
const FIELDS_OLDER_RELEASES_MAY_DROP: [&str; 23] = [
    ".lineage",
    ".removed",
    ".solo.skips_revisions",
    ".members[].format",
    ".change.member_put.member.format",
    ".orders[].error_from_attempt",
    ".change.order_progress.order.error_from_attempt",
    ".orders[].details",
    ".pending.certificate.order.details",
    ".conflicts[].state.orders[].details",
    ".conflicts[].state.pending.certificate.order.details",
    ".change.order_progress.order.details",
    ".change.merge.offered.orders[].details",
    ".change.merge.offered.pending.certificate.order.details",
    ".change.merge.offered.conflicts[].state.orders[].details",
    ".change.merge.offered.conflicts[].state.pending.certificate.order.details",
    ".events[].data",
    ".conflicts[].state.events[].data",
    ".change.merge.offered.events[].data",
    ".change.merge.offered.conflicts[].state.events[].data",
    ".results[].result.Ok.warnings[].data",
    ".alerts.reported.active",
    ".change.alert_reported.reported.active",
];

/// A key that is written only if it is `false`, so that `false` differs from an absent field.
const KEY_THAT_IS_ON_BY_DEFAULT: &str = "passive_checks";

/// In a list of keys, this stands for every key of a map by name.
const ANY_NAME: &str = "*";

/// The path of a command's `change` field.
const JSON_PATH_OF_CHANGE_FIELD: &str = ".change";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn find_unknown_key(json: &str) -> Option<String> {
        COMMAND_KEYS_BY_FORMAT.first_unknown_key(json.as_bytes(), FIRST_REPLICATION_FORMAT)
    }

    #[test]
    fn new_field_needs_a_newer_format_only_if_it_is_set() {
        let weight = |more: &str| {
            format!(
                r#"{{"who":"a","wall_ms":1,"change":{{"backend_weight":{{"service":"s","backend":"b","weight":0{more}}}}}}}"#
            )
        };
        assert_eq!(find_unknown_key(&weight("")), None);
        for empty_field in
            [r#","new":null"#, r#","new":false"#, r#","new":0"#, r#","new":"""#, r#","new":[]"#]
        {
            assert_eq!(find_unknown_key(&weight(empty_field)), None, "{empty_field}");
        }
        for set_field in [r#","new":true"#, r#","new":"x""#, r#","new":[0]"#, r#","new":{"a":1}"#] {
            assert_eq!(
                find_unknown_key(&weight(set_field)).as_deref(),
                Some(".change.backend_weight.new"),
                "{set_field}"
            );
        }
        // A JSON key is unknown if the replication format does not allow it at this path, even if
        // the format allows it at another path.
        assert_eq!(find_unknown_key(&weight(r#","port":7"#)).as_deref(), Some(".change.backend_weight.port"));
    }

    #[test]
    fn new_commands_and_keywords_need_a_newer_format() {
        let change =
            |change: &str| find_unknown_key(&format!(r#"{{"who":"a","wall_ms":1,"change":{change}}}"#));
        assert_eq!(change(r#"{"confirm":{"revision":1}}"#), None);
        assert!(change(r#"{"explode":{"revision":1}}"#).is_some());
        assert!(change(r#""explode""#).is_some());
        let admin = |word: &str| {
            change(&format!(
                r#"{{"backend_admin":{{"service":"s","backend":"b","admin":"{word}","deadline_ms":null}}}}"#
            ))
        };
        assert_eq!(admin("draining"), None);
        assert_eq!(admin("resting").as_deref(), Some(r#".change.backend_admin.admin = "resting""#));
    }

    #[test]
    fn each_setting_needs_the_first_format_that_has_it() {
        let format = |service: &str| {
            let json = format!(
                r#"{{"who":"a","wall_ms":1,"change":{{"service_add":{{"service":{{{service}}}}}}}}}"#
            );
            (
                COMMAND_KEYS_BY_FORMAT.min_format_version_for_json(json.as_bytes()),
                COMMAND_KEYS_BY_FORMAT.first_unknown_key(json.as_bytes(), 2),
            )
        };
        assert_eq!(format(r#""port":80"#), (1, None));
        assert_eq!(format(r#""port":80,"client_rate":5"#), (2, None));
        let place = |key: &str| Some(format!(".change.service_add.service.{key}"));
        assert_eq!(format(r#""client_rate":5,"last_port":90"#), (3, place("last_port")));
        assert_eq!(format(r#""mode":"http""#), (3, place(r#"mode = "http""#)));
    }

    #[test]
    fn name_of_a_service_is_no_unknown_key() {
        let format = |maintenance: &str| {
            let json = format!(r#"{{"pending":{{"service_maintenance":{{"shop.eu":{maintenance}}}}}}}"#);
            STATE_KEYS_BY_FORMAT.min_format_version_for_json(json.as_bytes())
        };
        assert_eq!(format(r#"{"started_index":7}"#), 11);
        assert_eq!(format(r#"{"unknown":7}"#), NEWEST_REPLICATION_FORMAT);
    }

    #[test]
    fn decode_error_names_the_unsupported_format_version() {
        let error = Command::decode(&[NEWEST_REPLICATION_FORMAT + 1, b'{', b'}']).unwrap_err().to_string();
        assert!(error.contains(&format!("format {}", NEWEST_REPLICATION_FORMAT + 1)), "{error}");
        assert!(error.contains(&format!("up to {NEWEST_REPLICATION_FORMAT}")), "{error}");
    }
}
