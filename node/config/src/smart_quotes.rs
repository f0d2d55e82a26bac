//! Normalises the typographic quotes and the non-breaking or zero-width spaces that chats, web
//! pages and word processors insert.
//!
//! These characters are invalid in TOML outside strings and comments, so replacing them is
//! unambiguous. The contents of strings are never changed.

use komainu_proto::domain::is_blank;

/// Returns whether `c` is a typographic variant of `"`.
fn is_smart_double_quote(c: char) -> bool {
    matches!(c, '\u{201c}'..='\u{201f}' | '«' | '»' | '″' | '＂')
}

/// Returns whether `c` is a typographic variant of `'`.
fn is_smart_single_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201b}' | '‹' | '›' | '′' | '＇' | '`' | '´')
}

fn is_typographic_quote(c: char) -> bool {
    is_smart_double_quote(c) || is_smart_single_quote(c)
}

/// Returns `text` with ASCII quotes around strings and ASCII spaces between tokens. Line numbers
/// are preserved.
pub fn normalise_quotes_and_spaces(text: &str) -> String {
    // Treat CR as the line ending if the text has no LF.
    let text = if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") };
    // Most files contain nothing to normalise.
    if text.is_ascii() && !['`', '\x0b', '\x0c'].into_iter().any(|c| text.contains(c)) {
        return text;
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text.as_str();
    // Limit the total number of scanned bytes to a few times the text length, so that the running
    // time stays linear. The limit is needed because each unterminated string is scanned to the end
    // of its line.
    let mut scan_budget = 4 * text.len() + 1024;
    while let Some(c) = rest.chars().next() {
        // Drop a Markdown code fence that was copied with the text.
        if rest.starts_with("```")
            && out.bytes().rfind(|byte| !matches!(byte, b' ' | b'\t')).is_none_or(|byte| byte == b'\n')
        {
            rest = &rest[text_before_newline(rest).len()..];
            continue;
        }
        let taken = match c {
            '#' => text_before_newline(rest).len(),
            '"' | '\'' => match leading_toml_string_len(rest, c) {
                Ok(len) => len,
                Err(scanned) => {
                    let Some(left) = scan_budget.checked_sub(scanned) else { return out + rest };
                    scan_budget = left;
                    // The string may start with an ASCII quote and end with a typographic one.
                    let (content, len) = parse_smart_quoted_string(rest).unwrap_or((&rest[1..1], 1));
                    out.push(c);
                    if len > 1 {
                        out.push_str(content);
                        out.push(c);
                    }
                    rest = &rest[len..];
                    continue;
                }
            },
            c if is_typographic_quote(c) => match parse_smart_quoted_string(rest) {
                Some((content, len)) => {
                    out.push('"');
                    out.push_str(content);
                    out.push('"');
                    rest = &rest[len..];
                    continue;
                }
                None => c.len_utf8(),
            },
            '\n' | '\r' | '\t' | ' ' => 1,
            c if is_blank(c) => {
                if c.is_whitespace() {
                    out.push(' ');
                }
                rest = &rest[c.len_utf8()..];
                continue;
            }
            c => c.len_utf8(),
        };
        out.push_str(&rest[..taken]);
        rest = &rest[taken..];
    }
    out
}

fn text_before_newline(text: &str) -> &str {
    &text[..text.find('\n').unwrap_or(text.len())]
}

/// Returns the length of the TOML string at the start of `text`.
///
/// # Errors
/// If the string is unterminated, returns the number of bytes that were scanned.
fn leading_toml_string_len(text: &str, quote: char) -> Result<usize, usize> {
    let three = if quote == '"' { "\"\"\"" } else { "'''" };
    let is_multiline = text.starts_with(three);
    let delimiter = if is_multiline { three } else { &three[..1] }.as_bytes();
    let bytes = text.as_bytes();
    let mut at = delimiter.len();
    while at < bytes.len() {
        match bytes[at] {
            b'\n' if !is_multiline => return Err(at),
            b'\\' if quote == '"' && bytes.get(at + 1) != Some(&b'\n') => at += 1,
            b'"' | b'\'' if bytes[at..].starts_with(delimiter) => return Ok(at + delimiter.len()),
            _ => {}
        }
        at += 1;
    }
    Err(bytes.len())
}

/// Parses the string at the start of `text`, and returns its contents and length. At least one of
/// the string's quotes is typographic. Returns `None` if the string is unterminated or a backslash
/// makes it ambiguous.
fn parse_smart_quoted_string(text: &str) -> Option<(&str, usize)> {
    let first = text.chars().next()?;
    let open = first.len_utf8();
    let line = &text[open..];
    let closes = |c: char| match first == '"' || is_smart_double_quote(first) {
        true => c == '"' || is_smart_double_quote(c),
        false => c == '\'' || is_smart_single_quote(c),
    };
    let (end, close) = line.char_indices().take_while(|&(_, c)| c != '\n').find(|&(_, c)| closes(c))?;
    let content = &line[..end];
    (!content.contains('\\')).then_some((content, open + end + close.len_utf8()))
}

/// Describes the first non-ASCII character that looks like an ASCII character. Strings and comments
/// are skipped.
pub fn describe_ascii_lookalike(line: &str) -> Option<String> {
    let mut quote = None;
    for c in line.chars() {
        match quote {
            Some(open) if open == c => quote = None,
            Some(_) => continue,
            None if c == '#' => return None,
            None if matches!(c, '"' | '\'') => quote = Some(c),
            None => {}
        }
        let odd_space = is_blank(c) && !c.is_ascii();
        let other = matches!(c, '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{ff01}'..='\u{ff5e}');
        if odd_space || other || (is_typographic_quote(c) && !c.is_ascii()) {
            let kind = if odd_space { "a non-ASCII space".to_owned() } else { format!("the character {c}") };
            return Some(format!("{kind} (U+{:04X})", u32::from(c)));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn typographic_quotes_and_spaces_are_normalised() {
        for (written, meant) in [
            ("mode = “nat”", "mode = \"nat\""),
            ("mode = „nat“", "mode = \"nat\""),
            ("mode = ‘nat’", "mode = \"nat\""),
            ("name = “it’s”", "name = \"it’s\""),
            ("mode = «nat»", "mode = \"nat\""),
            ("mode = ”nat\"", "mode = \"nat\""),
            ("mode = \"nat”", "mode = \"nat\""),
            ("vips = [“a”, \"b\", “c\"]", "vips = [\"a\", \"b\", \"c\"]"),
            ("port\u{a0}=\u{2003}80\u{200b}", "port = 80"),
            ("\u{feff}[[group]]", "[[group]]"),
            ("a = 1\rb = 2\r", "a = 1\nb = 2\n"),
            ("```toml\nport = 80\n  ```\n", "\nport = 80\n  \n"),
        ] {
            assert_eq!(normalise_quotes_and_spaces(written), meant, "{written}");
        }
    }

    #[test]
    fn normalisation_leaves_strings_and_comments_unchanged() {
        for text in [
            "name = \"“quoted”\u{a0}x\" # and “so\u{a0}on”\r\nport = 80\r\n",
            "a = '“'\nb = \"a\\\"“\"",
            "a = \"\"\"\n“ \u{a0}\n\"\"\"\nb = '''“'''",
            // These inputs are ambiguous, so they are left for the parser to report.
            "a = “b",
            "a = “b\\”",
            "a = \"b\nc = 1",
        ] {
            assert_eq!(normalise_quotes_and_spaces(text), text);
        }
    }

    #[test]
    fn look_alike_character_is_reported_with_its_code_point() {
        assert_eq!(describe_ascii_lookalike("port = 80"), None);
        assert_eq!(describe_ascii_lookalike("# “"), None);
        assert_eq!(describe_ascii_lookalike("name = \"a–b\" x"), None);
        assert_eq!(describe_ascii_lookalike("a = “b").unwrap(), "the character “ (U+201C)");
        assert_eq!(describe_ascii_lookalike("a =\u{a0}b").unwrap(), "a non-ASCII space (U+00A0)");
        assert_eq!(describe_ascii_lookalike("port＝80").unwrap(), "the character ＝ (U+FF1D)");
    }

    proptest! {
        #[test]
        fn normalisation_preserves_line_numbers(text in "[a\"'“”#\\\\= \u{a0}\n]{0,60}") {
            assert_eq!(normalise_quotes_and_spaces(&text).matches('\n').count(), text.matches('\n').count());
        }
    }
}
