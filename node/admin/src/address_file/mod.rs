//! Reads lists of networks as they are published: one entry on each line, or the JSON of a cloud provider.

#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_proto::admin::Problem;
use komainu_proto::network::Network;
use komainu_proto::network_notation::parse_network;
use komainu_proto::text;
use komainu_state::{MAX_LISTED_NETWORKS, NetworkSet};
use serde::de::IgnoredAny;

/// The most networks that the files of one change may have, counting duplicates.
pub const MAX_INPUT_NETWORKS: usize = 2 * MAX_LISTED_NETWORKS;
/// The most characters of a line that an error quotes.
const MAX_QUOTED_CHARS: usize = 60;
/// A download that ends within `/24` leaves `/2`, and one that ends within `/128` leaves `/12`. An entry with a
/// shorter prefix than these must therefore have no host bits.
const MIN_IPV4_PREFIX_WITH_HOST_BITS: u8 = 8;
const MIN_IPV6_PREFIX_WITH_HOST_BITS: u8 = 16;

/// The contents of one file.
#[derive(Debug)]
pub struct ParsedFile {
    pub networks: NetworkSet,
    /// A sentence about entries that were not taken literally.
    pub note: Option<String>,
}

/// The reason why an entry is invalid, and the remedy.
type Mistake = (&'static str, &'static str);

const NOT_A_NETWORK: Mistake = (
    "is not an address, a network or a range",
    "write one entry on each line, such as 192.0.2.7, 192.0.2.0/24 or 192.0.2.10-192.0.2.20",
);

/// The networks that have been read so far.
#[derive(Default)]
struct Entries {
    networks: Vec<Network>,
    /// The first entry with host bits, and the network that it stands for.
    first_with_host_bits: Option<(String, Network)>,
}

/// Decodes a file. Invalid bytes do no harm in a comment, and [`parse`] reports them anywhere else.
pub fn decode(bytes: &[u8]) -> String {
    text::decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned())
}

/// Parses the text of the file `name`.
///
/// # Errors
/// Returns the first invalid entry, with its file and line.
pub fn parse(name: &str, text: &str) -> Result<ParsedFile, Problem> {
    let text: String = text.trim_start_matches(is_byte_order_mark).replace("\r\n", "\n").replace('\r', "\n");
    let is_json: bool = starts_like_json(&text);
    if is_json {
        check_json(name, &text)?;
    }
    let mut entries = Entries::default();
    for (index, line) in text.lines().enumerate() {
        let result: Result<(), Mistake> =
            if is_json { entries.add_json_strings(line) } else { entries.add_line(line) };
        result.map_err(|mistake| problem(name, index + 1, line, mistake))?;
    }
    let note: Option<String> = entries.first_with_host_bits.map(|(entry, network)| {
        format!("An entry with host bits stands for its whole network, such as {entry} for {network}.")
    });
    Ok(ParsedFile { networks: entries.networks.into_iter().collect(), note })
}

fn is_byte_order_mark(character: char) -> bool {
    character == '\u{feff}'
}

/// An IPv6 address in brackets is not the start of an array.
fn starts_like_json(text: &str) -> bool {
    let start: &str = text.trim_start();
    match start.strip_prefix('[') {
        Some(rest) => rest.trim_start().starts_with(['"', '{', '[', ']']),
        None => start.starts_with('{'),
    }
}

/// Some programs read `010` as 8 and others as 10, so the meaning of such an address is unknown.
fn has_leading_zeros(entry: &str) -> bool {
    let is_padded = |number: &str| number.len() > 1 && number.starts_with('0');
    let mut addresses = entry.split(['-', '/', ':', ' ']).filter(|part| part.contains('.'));
    addresses.any(|address| address.split('.').any(is_padded))
}

/// Accepts one JSON document, or one on each line.
fn check_json(name: &str, text: &str) -> Result<(), Problem> {
    let mut documents = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    match documents.find_map(Result::err) {
        Some(error) => {
            Err(problem(name, error.line(), "", ("is not valid JSON", "download the whole file again")))
        }
        None => Ok(()),
    }
}

fn problem(name: &str, line_number: usize, line: &str, (reason, action): Mistake) -> Problem {
    let field: String =
        if name.is_empty() { format!("line {line_number}") } else { format!("{name}:{line_number}") };
    let value: String = line.trim().chars().take(MAX_QUOTED_CHARS).flat_map(char::escape_debug).collect();
    Problem { field, value, reason: reason.to_owned(), action: action.to_owned() }
}

impl Entries {
    fn add_line(&mut self, line: &str) -> Result<(), Mistake> {
        let without_comment: &str = line.split(['#', ';']).next().unwrap_or_default();
        // Files that were joined have a byte-order mark each.
        let entry: &str = without_comment.trim_start_matches(is_byte_order_mark).trim();
        if entry.is_empty() {
            return Ok(());
        }
        if entry.starts_with('<') {
            return Err(("is part of a web page", "check the URL, and download the list as plain text"));
        }
        if entry.starts_with('[') {
            return Err(("has brackets", "write the address without brackets and without a port"));
        }
        if has_leading_zeros(entry) {
            return Err(("has a number with leading zeros", "remove the zeros, as in 192.0.2.7"));
        }
        match entry.split_once('-') {
            Some((first, last)) => self.add_range(first.trim_end(), last.trim_start()),
            None => self.add_network(entry, parse_network(entry).ok_or(NOT_A_NETWORK)?),
        }
    }

    /// Adds the strings that are addresses or networks. Providers use different keys for them.
    fn add_json_strings(&mut self, line: &str) -> Result<(), Mistake> {
        for string in line.replace("\\/", "/").split('"') {
            if let Some(network) = parse_network(string) {
                self.add_network(string, network)?;
            }
        }
        Ok(())
    }

    fn add_network(&mut self, entry: &str, network: Network) -> Result<(), Mistake> {
        let written: Option<IpAddr> = entry.split_once('/').and_then(|(address, _)| address.parse().ok());
        if written.is_some_and(|address| address.to_canonical() != network.address()) {
            let shortest: u8 = match network.address() {
                IpAddr::V4(_) => MIN_IPV4_PREFIX_WITH_HOST_BITS,
                IpAddr::V6(_) => MIN_IPV6_PREFIX_WITH_HOST_BITS,
            };
            if network.prefix_len() < shortest {
                return Err((
                    "has host bits and a very short prefix, so the line may be cut off",
                    "download the whole file again, or write the first address of the network",
                ));
            }
            self.first_with_host_bits.get_or_insert_with(|| (entry.to_owned(), network));
        }
        self.push(network)
    }

    /// Adds the fewest networks that cover exactly the addresses from `first` to `last`.
    fn add_range(&mut self, first: &str, last: &str) -> Result<(), Mistake> {
        let first: IpAddr = first.parse::<IpAddr>().map_err(|_| NOT_A_NETWORK)?.to_canonical();
        let last: IpAddr = last.parse::<IpAddr>().map_err(|_| NOT_A_NETWORK)?.to_canonical();
        let (mut start, end, width): (u128, u128, u8) = match (first, last) {
            (IpAddr::V4(a), IpAddr::V4(b)) if a <= b => (a.to_bits().into(), b.to_bits().into(), 32),
            (IpAddr::V6(a), IpAddr::V6(b)) if a <= b => (a.to_bits(), b.to_bits(), 128),
            _ => {
                return Err((
                    "is not a valid range",
                    "write two addresses of one family, the lower one first",
                ));
            }
        };
        loop {
            let fits = |bits: &u8| start & host_mask(*bits) == 0 && start | host_mask(*bits) <= end;
            let host_bits: u8 = (1..=width).take_while(fits).last().unwrap_or(0);
            let address: IpAddr = match first {
                IpAddr::V4(_) => Ipv4Addr::from_bits(start as u32).into(),
                IpAddr::V6(_) => Ipv6Addr::from_bits(start).into(),
            };
            self.push(Network::containing_address(address, width - host_bits).ok_or(NOT_A_NETWORK)?)?;
            let covered: u128 = start | host_mask(host_bits);
            if covered == end {
                return Ok(());
            }
            start = covered + 1;
        }
    }

    fn push(&mut self, network: Network) -> Result<(), Mistake> {
        if self.networks.len() == MAX_INPUT_NETWORKS {
            return Err(("the file has far more networks than the cluster can hold", "use a shorter list"));
        }
        self.networks.push(network);
        Ok(())
    }
}

fn host_mask(host_bits: u8) -> u128 {
    u128::MAX.checked_shr(u128::BITS - u32::from(host_bits)).unwrap_or(0)
}
