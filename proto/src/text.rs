//! Decodes text files as editors and shells save them: with a byte-order mark, in UTF-16 (Notepad,
//! PowerShell), or with comments in a legacy code page.

use std::borrow::Cow;

/// The byte-order mark U+FEFF, which some programs also write at the start of UTF-8.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The reason why bytes cannot be decoded as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextDecodeError {
    /// The text contains an invalid UTF-8 byte.
    #[error("the byte 0x{byte:02x} is not valid UTF-8")]
    InvalidUtf8Byte {
        /// The line number, starting at 1.
        line: usize,
        /// The invalid byte.
        byte: u8,
    },
    /// Truncated or invalid UTF-16.
    #[error("the UTF-16 text is truncated or corrupt")]
    InvalidUtf16,
}

/// Decodes UTF-8 or UTF-16 text and removes any byte-order mark.
///
/// Invalid UTF-8 in a `#` comment is replaced with U+FFFD, because comments have no effect.
/// Elsewhere it is an error, because the intended character is unknown.
///
/// # Errors
/// Reports the first position that cannot be decoded.
pub fn decode(bytes: &[u8]) -> Result<String, TextDecodeError> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => return decode_utf16_bytes(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => return decode_utf16_bytes(rest, u16::from_be_bytes),
        // Without a byte-order mark, UTF-16 is recognised by the zero bytes of its first two
        // characters.
        [1..=u8::MAX, 0, 1..=u8::MAX, 0, ..] => return decode_utf16_bytes(bytes, u16::from_le_bytes),
        [0, 1..=u8::MAX, 0, 1..=u8::MAX, ..] => return decode_utf16_bytes(bytes, u16::from_be_bytes),
        _ => {}
    }
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).to_owned());
    }
    let mut text = String::with_capacity(bytes.len());
    for (number, line) in bytes.split_inclusive(|&byte| byte == b'\n').enumerate() {
        text.push_str(&match std::str::from_utf8(line) {
            Ok(line) => Cow::Borrowed(line),
            Err(error) if contains_comment(&line[..error.valid_up_to()]) => String::from_utf8_lossy(line),
            Err(error) => {
                return Err(TextDecodeError::InvalidUtf8Byte {
                    line: number + 1,
                    byte: line[error.valid_up_to()],
                });
            }
        });
    }
    Ok(match text.strip_prefix(BYTE_ORDER_MARK) {
        Some(rest) => rest.to_owned(),
        None => text,
    })
}

fn decode_utf16_bytes(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextDecodeError> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(TextDecodeError::InvalidUtf16) };
    let units = pairs.iter().map(|pair| unit(*pair));
    char::decode_utf16(units).collect::<Result<String, _>>().map_err(|_| TextDecodeError::InvalidUtf16)
}

/// Returns whether `line` contains a `#` outside quotes.
fn contains_comment(line: &[u8]) -> bool {
    let mut quote = None;
    for &byte in line {
        match (quote, byte) {
            (None, b'#') => return true,
            (None, b'"' | b'\'') => quote = Some(byte),
            (Some(open), byte) if open == byte => quote = None,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_decoded_with_or_without_a_bom() {
        const SAMPLE_TEXT: &str = "name = \"lb1\" # größe 🦁\r\n";
        let le: Vec<u8> = SAMPLE_TEXT.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let be: Vec<u8> = SAMPLE_TEXT.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = |mark: &[u8], text: &[u8]| [mark, text].concat();
        for bytes in [
            SAMPLE_TEXT.as_bytes().to_vec(),
            marked(b"\xef\xbb\xbf", SAMPLE_TEXT.as_bytes()),
            marked(b"\xff\xfe", &le),
            marked(b"\xfe\xff", &be),
            le.clone(),
            be,
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(SAMPLE_TEXT), "{bytes:?}");
        }
        assert_eq!(decode(b""), Ok(String::new()));
        assert_eq!(decode(&marked(b"\xff\xfe", &le[1..])), Err(TextDecodeError::InvalidUtf16));
    }

    #[test]
    fn invalid_utf8_is_tolerated_only_in_comments() {
        assert_eq!(
            decode(b"a = 1 # gr\xf6\xdfe\nb = 2").as_deref(),
            Ok("a = 1 # gr\u{fffd}\u{fffd}e\nb = 2")
        );
        assert_eq!(
            decode(b"a = 1\nb = \"gr\xf6\"\n"),
            Err(TextDecodeError::InvalidUtf8Byte { line: 2, byte: 0xf6 })
        );
        assert_eq!(
            decode(b"b = \"# gr\xf6\"\n"),
            Err(TextDecodeError::InvalidUtf8Byte { line: 1, byte: 0xf6 })
        );
        assert_eq!(
            decode(&[0xff, 0x00, 0x80]),
            Err(TextDecodeError::InvalidUtf8Byte { line: 1, byte: 0xff })
        );
    }
}
