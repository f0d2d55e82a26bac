//! Splits a custom line into words, following HAProxy's quoting rules (its manual, section 2.2).

/// Maximum number of words in a line. HAProxy accepts 64.
const MAX_WORDS: usize = 60;

/// Returns the words of `line` without their quotes. There is at least one, and none is empty.
pub fn split(line: &str) -> Result<Vec<String>, String> {
    let (mut words, mut current, mut quote) = (Vec::new(), None::<String>, None);
    let mut rest = line.chars();
    while let Some(c) = rest.next() {
        let next = match (quote, c) {
            (_, c) if c.is_control() => return Err("the line contains a control character".to_owned()),
            (Some('\''), '\'') | (Some('"'), '"') => {
                quote = None;
                continue;
            }
            (Some('\''), c) => c,
            (None, '\'' | '"') => {
                quote = Some(c);
                current.get_or_insert_default();
                continue;
            }
            (_, '\\') => rest
                .next()
                .filter(|c| !c.is_ascii_alphanumeric() && !c.is_control())
                .ok_or("a backslash must be followed by a space or a punctuation character")?,
            (Some(_), '$') => {
                return Err(
                    "environment variables are not available: put a literal $ in single quotes".to_owned()
                );
            }
            (None, '#') => break,
            (None, c) if c.is_whitespace() => {
                words.extend(current.take());
                continue;
            }
            (_, c) => c,
        };
        current.get_or_insert_default().push(next);
    }
    words.extend(current);
    // HAProxy treats an empty word as the end of the line. Empty words are therefore harmless only
    // if no other word follows.
    while words.pop_if(|word| word.is_empty()).is_some() {}
    if words.iter().any(String::is_empty) {
        return Err("HAProxy would ignore everything after an empty argument".to_owned());
    }
    match (quote, words.len()) {
        (Some(_), _) => Err("a closing quote is missing".to_owned()),
        (None, 1..=MAX_WORDS) => Ok(words),
        (None, 0) => Err("the line is empty".to_owned()),
        (None, _) => Err(format!("the line has more than {MAX_WORDS} words")),
    }
}
