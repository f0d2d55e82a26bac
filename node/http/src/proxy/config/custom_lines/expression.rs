//! Validates the parts of a custom line that read data: sample expressions, log-format strings and
//! ACL tests.

/// Allowed sample fetches. They read only the request, its connection and its response.
const ALLOWED_SAMPLE_FETCHES: [&str; 46] = [
    "always_false",
    "always_true",
    "bool",
    "cook",
    "dst",
    "dst_port",
    "hdr",
    "hdr_cnt",
    "hdr_ip",
    "int",
    "method",
    "path",
    "pathq",
    "query",
    "rand",
    "req.body_size",
    "req.cook",
    "req.cook_cnt",
    "req.fhdr",
    "req.fhdr_cnt",
    "req.hdr",
    "req.hdr_cnt",
    "req.hdr_ip",
    "req.ver",
    "res.cook",
    "res.cook_cnt",
    "res.fhdr",
    "res.fhdr_cnt",
    "res.hdr",
    "res.hdr_cnt",
    "res.ver",
    "src",
    "ssl_c_i_dn",
    "ssl_c_s_dn",
    "ssl_c_serial",
    "ssl_c_used",
    "ssl_fc",
    "ssl_fc_cipher",
    "ssl_fc_protocol",
    "ssl_fc_sni",
    "status",
    "str",
    "url_param",
    "urlp",
    "uuid",
    "var",
];
/// Allowed converters.
const CONVERTERS: [&str; 28] = [
    "add",
    "base64",
    "bytes",
    "concat",
    "div",
    "field",
    "hex",
    "http_date",
    "iif",
    "ipmask",
    "json",
    "length",
    "lower",
    "ltrim",
    "mod",
    "mul",
    "not",
    "rtrim",
    "sha1",
    "sha2",
    "strcmp",
    "sub",
    "upper",
    "url_dec",
    "url_enc",
    "word",
    "even",
    "odd",
];
/// Allowed match methods, written after `-m` or as the suffix of a fetch (`path_beg`).
const MATCH_METHODS: [&str; 12] =
    ["beg", "bin", "bool", "dir", "dom", "end", "found", "int", "ip", "len", "str", "sub"];

/// Validates each `%[…]` sample expression in a log-format string. HAProxy allows flags between `%`
/// and `[`, so all bracketed text after the first `%` is validated.
pub fn check_log_format(text: &str) -> Result<(), String> {
    let Some((_, mut rest)) = text.split_once('%') else { return Ok(()) };
    while let Some((_, inner)) = rest.split_once('[') {
        let (expression, after) = inner.split_once(']').ok_or("a closing ] is missing")?;
        check_expression(expression)?;
        rest = after;
    }
    Ok(())
}

/// Validates a fetch followed by converters, such as `req.hdr(host),lower`.
pub fn check_expression(text: &str) -> Result<(), String> {
    check_fetch_and_converters(text, |name| ALLOWED_SAMPLE_FETCHES.contains(&name))
}

/// Validates an ACL test (an expression, flags and patterns), and returns its words for HAProxy.
pub fn translate_acl_criterion_and_patterns(words: &[String]) -> Result<Vec<String>, String> {
    let [expression, patterns @ ..] = words else {
        return Err("expected a sample expression for the ACL to test".to_owned());
    };
    check_fetch_and_converters(expression, |name| {
        let with_suffix =
            |(fetch, method)| ALLOWED_SAMPLE_FETCHES.contains(&fetch) && MATCH_METHODS.contains(&method);
        ALLOWED_SAMPLE_FETCHES.contains(&name) || name.rsplit_once('_').is_some_and(with_suffix)
    })?;
    check_patterns(patterns)?;
    let mut output = words.to_vec();
    // Insert `--` before the patterns. Otherwise HAProxy could mistake the first pattern for a
    // converter of the same name.
    if patterns.first().is_some_and(|first| first.starts_with(|c: char| c.is_ascii_lowercase())) {
        output.insert(1, "--".to_owned());
    }
    Ok(output)
}

fn check_fetch_and_converters(text: &str, is_fetch: impl Fn(&str) -> bool) -> Result<(), String> {
    let (mut rest, mut is_first) = (text, true);
    loop {
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        let (name, after) = rest.split_at(rest.find(|c: char| !is_name(c)).unwrap_or(rest.len()));
        if is_first && !is_fetch(name) {
            return Err(format!(
                "the sample fetch {name:?} is not allowed: use one of \
                                {}",
                ALLOWED_SAMPLE_FETCHES.join(", ")
            ));
        }
        if !is_first && !CONVERTERS.contains(&name) {
            return Err(format!(
                "the converter {name:?} is not allowed: use one of {}",
                CONVERTERS.join(", ")
            ));
        }
        let after = match after.strip_prefix('(') {
            Some(inner) => {
                let (arguments, after) = inner.split_once(')').ok_or_else(|| {
                    format!(
                        "the closing parenthesis of {name} is \
                        missing"
                    )
                })?;
                if arguments.contains(['\'', '"', '\\', '(', '[', '$']) {
                    return Err(format!("{name}({arguments}) must not contain a quote, a bracket, \\ or $"));
                }
                if ["proc.", "sess.", "check."].iter().any(|scope| arguments.contains(scope)) {
                    return Err(format!(
                        "{name}({arguments}) reads a variable that other requests share: use the scope txn."
                    ));
                }
                after
            }
            None => after,
        };
        match after.strip_prefix(',') {
            _ if after.is_empty() => return Ok(()),
            Some(next) => (rest, is_first) = (next, false),
            None => return Err(format!("unexpected {after:?} after {name}")),
        }
    }
}

/// Validates the flags and patterns of an ACL test.
fn check_patterns(words: &[String]) -> Result<(), String> {
    if words.first().is_some_and(|text| !text.starts_with('-')) && words.iter().any(|text| text.contains('('))
    {
        return Err("a pattern that contains ( looks like a converter: write -- before it".to_owned());
    }
    let mut words = words.iter().map(String::as_str);
    while let Some(text) = words.next() {
        match text {
            "--" => break,
            "-i" | "-n" => {}
            "-m" => {
                let method = words.next().unwrap_or_default();
                if !MATCH_METHODS.contains(&method) {
                    return Err(format!(
                        "-m {method} is not allowed: use one of {}",
                        MATCH_METHODS.join(", ")
                    ));
                }
            }
            text if text.starts_with('-') && text.parse::<i64>().is_err() => {
                return Err(format!(
                    "the flag {text} is not allowed; if it is a pattern, write -- before it"
                ));
            }
            _ => {}
        }
    }
    Ok(())
}
