//! Ports and port ranges of services and of local delivery.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize, Serializer};

use crate::diff_display::DiffDisplay;
use crate::vocabulary::Protocol;

/// A port or an inclusive port range, written as `80`, `10000-20000` or `all`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ports {
    /// The first port of the range, or the only port.
    pub first: u16,
    /// The last port of the range. It is never less than `first`.
    pub last: u16,
}

/// The reason why a text is not a valid port or port range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}; {action}")]
pub struct PortParseError {
    /// A description of the error.
    pub reason: String,
    /// The suggested fix.
    pub action: String,
}

impl Ports {
    /// The range of all ports.
    pub const ALL: Ports = Ports { first: 1, last: u16::MAX };

    /// Creates the range from `first` to `last`, or the single port `first` if `last` is `None`.
    pub fn new(first: u16, last: Option<u16>) -> Ports {
        Ports { first, last: last.unwrap_or(first).max(first) }
    }

    /// Returns the last port, or `None` if this is a single port.
    pub fn range_end(self) -> Option<u16> {
        (self.last > self.first).then_some(self.last)
    }

    /// Returns whether the two ranges have a port in common.
    pub fn overlaps(self, others: Ports) -> bool {
        self.first <= others.last && others.first <= self.last
    }

    /// Returns whether `others` contains this whole range.
    pub fn is_within(self, others: Ports) -> bool {
        others.first <= self.first && self.last <= others.last
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Ports::ALL => f.write_str("all"),
            Ports { first, last } if first == last => write!(f, "{first}"),
            Ports { first, last } => write!(f, "{first}-{last}"),
        }
    }
}

impl FromStr for Ports {
    type Err = PortParseError;

    fn from_str(text: &str) -> Result<Ports, PortParseError> {
        let wrong = |reason: &str| PortParseError {
            reason: reason.to_owned(),
            action: "write a port from 1 to 65535, a range such as \"10000-20000\", or \"all\"".to_owned(),
        };
        let text = text.trim();
        if text.eq_ignore_ascii_case("all") {
            return Ok(Ports::ALL);
        }
        // Also accept an en dash, which web pages and word processors use for ranges.
        let (first, last) = text.split_once(['-', '\u{2013}']).unwrap_or((text, text));
        let port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port != 0);
        match (port(first), port(last)) {
            (Some(first), Some(last)) if first <= last => Ok(Ports { first, last }),
            (Some(_), Some(_)) => Err(wrong("ends before it begins")),
            _ => Err(wrong("the value is not a port or a range of ports")),
        }
    }
}

/// Serialises a single port as a number, and a range as a string.
impl Serialize for Ports {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.range_end() {
            None => serializer.serialize_u16(self.first),
            Some(_) => serializer.collect_str(self),
        }
    }
}

/// A port or port range that is delivered to the owner's own network stack, written as `tcp/80` or
/// `udp/8000-8100`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LocalPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The first port of the range, or the only port.
    pub first: u16,
    /// The last port of the range. It is never less than `first`.
    pub last: u16,
}

impl LocalPort {
    /// Returns the ports without the protocol.
    pub fn ports(self) -> Ports {
        Ports { first: self.first, last: self.last }
    }
}

impl fmt::Display for LocalPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.protocol, self.ports())
    }
}

impl FromStr for LocalPort {
    type Err = PortParseError;

    fn from_str(text: &str) -> Result<LocalPort, PortParseError> {
        let invalid = |reason: &str| PortParseError {
            reason: reason.to_owned(),
            action: "write a protocol and a port, such as \"tcp/80\", \"udp/53\" or \"tcp/8000-8100\""
                .to_owned(),
        };
        let (protocol, ports) = text.split_once('/').ok_or_else(|| invalid("names no protocol"))?;
        let protocol: Protocol =
            protocol.parse().map_err(|_| invalid("the value does not begin with tcp/ or udp/"))?;
        let Ports { first, last } = ports.parse::<Ports>().map_err(|error| invalid(&error.reason))?;
        Ok(LocalPort { protocol, first, last })
    }
}

impl TryFrom<String> for LocalPort {
    type Error = PortParseError;

    fn try_from(text: String) -> Result<LocalPort, PortParseError> {
        text.parse()
    }
}

impl From<LocalPort> for String {
    fn from(port: LocalPort) -> String {
        port.to_string()
    }
}

impl DiffDisplay for LocalPort {
    fn to_diff_text(&self) -> String {
        self.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_round_trip_through_text() {
        for (text, first, last, written) in [
            ("80", 80, 80, "80"),
            ("10000-20000", 10_000, 20_000, "10000-20000"),
            (" 5060 \u{2013} 5061", 5060, 5061, "5060-5061"),
            ("7-7", 7, 7, "7"),
            ("all", 1, 65_535, "all"),
            ("ALL", 1, 65_535, "all"),
            ("1-65535", 1, 65_535, "all"),
        ] {
            let ports: Ports = text.parse().unwrap();
            assert_eq!((ports, ports.to_string().as_str()), (Ports { first, last }, written), "{text}");
        }
        for text in
            ["", "0", "0-5", "5-0", "9-7", "65536", "1-65536", "a-b", "1-2-3", "-5", "5-", "80,443", "any"]
        {
            let error = text.parse::<Ports>().unwrap_err();
            assert!(error.action.contains("10000-20000"), "{text}: {error}");
        }
    }

    #[test]
    fn ranges_overlap_and_contain_each_other() {
        let ports = |text: &str| text.parse::<Ports>().unwrap();
        for (a, b, overlap, within) in [
            ("80", "80", true, true),
            ("80", "70-90", true, true),
            ("70-90", "80", true, false),
            ("70-90", "90-99", true, false),
            ("70-90", "91-99", false, false),
            ("70-90", "all", true, true),
        ] {
            assert_eq!(
                (ports(a).overlaps(ports(b)), ports(a).is_within(ports(b))),
                (overlap, within),
                "{a} {b}"
            );
        }
    }

    #[test]
    fn local_ports_need_a_protocol_and_round_trip_through_text() {
        for text in ["tcp/80", "udp/53", "tcp/8000-8100", "udp/all"] {
            assert_eq!(text.parse::<LocalPort>().unwrap().to_string(), text);
        }
        assert_eq!("UDP/7-9".parse(), Ok(LocalPort { protocol: Protocol::Udp, first: 7, last: 9 }));
        for text in ["", "53", "53/udp", "sctp/9", "tcp/", "tcp/0", "tcp/9-7", "tcp/65536"] {
            let error = text.parse::<LocalPort>().unwrap_err();
            assert!(error.action.contains("udp/53"), "{text}: {error}");
        }
    }
}
