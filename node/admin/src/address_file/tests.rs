use komainu_proto::error_details::format_problem;

use super::*;

fn networks(bytes: &[u8]) -> String {
    let parsed: ParsedFile = parse("list.txt", &decode(bytes)).unwrap();
    parsed.networks.as_slice().iter().map(Network::to_string).collect::<Vec<String>>().join(" ")
}

#[test]
fn published_formats_are_read() {
    let utf16: Vec<u8> =
        "\u{feff}192.0.2.0/24\r\n2001:db8::/32".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let files: [&[u8]; 10] = [
        b"# old line ends\r192.0.2.0/24\r2001:0db8::/32\r",
        b"2001:db8::/32\n192.0.2.0/24",
        b"; Last-Modified: Mon\n192.0.2.0/24 ; SBL1\n2001:db8::/32 ; SBL2 \xfc\n",
        b"#\n# level-1\n#\n\n  192.0.2.0/255.255.255.0\t# office\n2001:DB8::/32\n192.0.2.0/24\n",
        b"\xef\xbb\xbf192.0.2.0/24\r\n\xef\xbb\xbf2001:db8::/32\r\n",
        b"::ffff:192.0.2.0/120\n2001:db8::7/32\n192.0.2.9/24\n",
        &utf16,
        br#"{"createDate": "2027-01-04-16-00", "prefixes": [{"ip_prefix": "192.0.2.0/24", "note": "a \" b"},
            {"ipv6Prefix": "2001:db8::/32"}]}"#,
        b"{\"cidr\":\"192.0.2.0/24\"}\n{\"cidr\":\"2001:db8::/32\"}\n{\"type\":\"metadata\"}\n",
        br#" ["192.0.2.0\/24", "2001:db8::\/32"]"#,
    ];
    for file in files {
        assert_eq!(networks(file), "192.0.2.0/24 2001:db8::/32", "{}", String::from_utf8_lossy(file));
    }
}

#[test]
fn range_becomes_the_fewest_networks_that_cover_it_exactly() {
    for (range, expected) in [
        ("192.0.2.7-192.0.2.7", "192.0.2.7"),
        ("192.0.2.7 - 192.0.2.20", "192.0.2.7 192.0.2.8/29 192.0.2.16/30 192.0.2.20"),
        ("0.0.0.0-255.255.255.255", "0.0.0.0/0"),
        ("255.255.255.253-255.255.255.255", "255.255.255.253 255.255.255.254/31"),
        ("2001:db8::-2001:db8::1:0", "2001:db8::/112 2001:db8::1:0"),
        ("::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "::/0"),
    ] {
        assert_eq!(networks(range.as_bytes()), expected);
    }
}

#[test]
fn host_bits_get_a_note() {
    assert_eq!(parse("", "192.0.2.0/24\n192.0.2.7\n::ffff:192.0.2.8/128").unwrap().note, None);
    assert!(parse("", "192.0.2.7/24").unwrap().note.unwrap().contains("192.0.2.7/24 for 192.0.2.0/24"));
}

#[test]
fn damaged_download_is_rejected_with_its_file_and_line() {
    for (text, expected) in [
        ("192.0.2.0/24\n198.51.10", "list.txt:2 = 198.51.10: is not an address"),
        ("192.0.2.0/24\n198.51.100.0/2", "list.txt:2 = 198.51.100.0/2: has host bits"),
        ("2001:db8::1/12", "may be cut off"),
        ("192.000.002.007", "leading zeros"),
        ("[2001:db8::1]", "without brackets"),
        ("192.0.2.0/", "is not an address"),
        ("192.0.2.0/33", "is not an address"),
        ("192.0.2.0 255.255.255.0", "one entry on each line"),
        ("192.0.2.9-192.0.2.1", "the lower one first"),
        ("192.0.2.9-2001:db8::1", "one family"),
        ("\n<!DOCTYPE html>", "list.txt:2 = <!DOCTYPE html>: is part of a web page"),
        ("{\"prefixes\": [\n\"192.0.2.0/24\",", "list.txt:2"),
        ("\u{1b}[2J", "\\u{1b}[2J"),
    ] {
        let error: String = format_problem(&parse("list.txt", text).unwrap_err());
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn short_file_with_many_ranges_cannot_use_up_the_memory() {
    let text: String = "::1-ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffe\n".repeat(10_000);
    assert!(parse("", &text).unwrap_err().reason.contains("far more networks"));
}
