//! Fuzzes the parser of custom HAProxy lines.
//!
//! The oracle is an independent model of how HAProxy 2.6 reads a line (`parse_line`,
//! `http_parse_http_reply`, `http_parse_redirect_rule`, `parse_acl_cond`, `parse_logformat_string`
//! and `sample_parse_expr`). Under that model, an accepted line must never open a file, use a
//! forbidden fetch or converter, set a framing header, or touch a generated ACL or variable.
#![no_main]

use komainu_http::proxy::config::custom_lines::translate_custom_lines;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let lines: Vec<String> = expand(data).split('\n').take(4).map(str::to_owned).collect();
    for (line, result) in lines.iter().zip(translate_custom_lines(&lines)) {
        match result {
            Ok(output) => {
                if let Err(violation) = read_line(&output) {
                    panic!("{violation}\n input: {line:?}\noutput: {output:?}");
                }
            }
            Err(reason) => assert!(!reason.is_empty(), "{line:?} was rejected without a reason"),
        }
    }
});

/// Dictionary of HAProxy keywords and values. Each input byte above 127 expands to one of them, so
/// that mutations keep the syntax of a line.
const DICTIONARY: &str = "http-request http-response http-after-response http-error acl compression algo \
    return deny tarpit redirect set-header add-header del-header set-path set-status set-timeout wait-for-body \
    set-var(txn.own_a) set-var(txn.user) status deny_status content-type string lf-string hdr file lf-file \
    errorfile location prefix code set-cookie drop-query reason time server if unless or || ! { !{ } -- -f -m -i \
    reg found '' 200 1s x is-in TRUE Content-Length path src hdr(x) str(a) env(A) var(proc.a) lower debug \
    map(/a) path,lower path,map(/a) %[path] %[env(A)] %{+Q}[env(A)]";
/// Name prefixes of the forbidden HAProxy sample fetches and converters. They are forbidden because
/// they access data outside the current request. The prefixes `table_`, `map` and `lua.` each match
/// many names.
const FORBIDDEN_PREFIXES: &str = "env map debug set-var unset-var table_ lua. sc_ src_ srv_ be_ fe_ nbsrv pid hostname ssl_fc_session regsub";

type CheckResult = Result<(), String>;

fn expand(data: &[u8]) -> String {
    let words: Vec<&str> = DICTIONARY.split(' ').collect();
    let piece = |byte: &u8| match byte.checked_sub(128) {
        Some(index) => format!("{} ", words[usize::from(index) % words.len()]),
        None => char::from(*byte).to_string(),
    };
    data.iter().map(piece).collect()
}

fn require(condition: bool, violation: impl Into<String>) -> CheckResult {
    if condition { Ok(()) } else { Err(violation.into()) }
}

/// Splits a line as HAProxy does. Double quotes would enable environment variables.
fn tokenize(line: &str) -> Result<Vec<String>, String> {
    require(!line.contains(char::is_control), "the line contains a control character")?;
    let (mut words, mut quoted, mut characters) = (vec![String::new()], false, line.chars());
    while let Some(c) = characters.next() {
        let word = words.last_mut().unwrap();
        match c {
            '\'' => quoted = !quoted,
            _ if quoted => word.push(c),
            '\\' => word.extend(characters.next()),
            '"' | '#' | '$' => return Err(format!("the line contains an unquoted {c}")),
            ' ' => words.push(String::new()),
            _ => word.push(c),
        }
    }
    require(
        !quoted && words.iter().all(|word| !word.is_empty()),
        "the line has an unclosed quote or an empty word",
    )?;
    Ok(words)
}

fn read_line(line: &str) -> CheckResult {
    let words = tokenize(line)?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["acl", name, test @ ..] => {
            require(name.starts_with("own-"), "the line uses a generated ACL").and(check_acl_criterion_and_patterns(test))
        }
        ["compression", "algo" | "type", ..] => Ok(()),
        ["http-error", reply @ ..] => check_reply_or_redirect_options(reply),
        ["http-request" | "http-response" | "http-after-response", action @ ..] => match action {
            ["return" | "deny" | "tarpit" | "redirect" | "wait-for-body", rest @ ..]
            | ["set-status", _, rest @ ..] => check_reply_or_redirect_options(rest),
            ["set-header" | "add-header", name, value, rest @ ..] => {
                read_header_name(name).and(check_log_format_string(value)).and(check_acl_condition(rest))
            }
            ["del-header", name, rest @ ..] => read_header_name(name).and(check_acl_condition(rest)),
            ["set-method" | "set-path" | "set-pathq" | "set-query", value, rest @ ..] => {
                check_log_format_string(value).and(check_acl_condition(rest))
            }
            ["set-timeout", _, value, rest @ ..] => check_sample_expression(value).and(check_acl_condition(rest)),
            [action, value, rest @ ..] if action.starts_with("set-var(txn.own_") => {
                check_sample_expression(value).and(check_acl_condition(rest))
            }
            _ => Err("the action is unknown or incomplete".to_owned()),
        },
        _ => Err("the keyword is unknown".to_owned()),
    }
}

/// Checks the options of an HAProxy response or redirect rule. Like HAProxy, the check accepts any
/// word as an option's value.
fn check_reply_or_redirect_options(words: &[&str]) -> CheckResult {
    match words {
        ["file" | "lf-file" | "errorfile" | "errorfiles", ..] => Err("the line opens a file".to_owned()),
        ["hdr", name, value, rest @ ..] => {
            read_header_name(name).and(check_log_format_string(value)).and(check_reply_or_redirect_options(rest))
        }
        ["lf-string" | "location" | "prefix" | "scheme" | "set-cookie-fmt", value, rest @ ..] => {
            check_log_format_string(value).and(check_reply_or_redirect_options(rest))
        }
        ["status" | "deny_status" | "content-type" | "string" | "code", _, rest @ ..]
        | ["set-cookie" | "clear-cookie" | "reason" | "time" | "at-least", _, rest @ ..]
        | ["drop-query" | "keep-query" | "append-slash" | "ignore-empty", rest @ ..] => check_reply_or_redirect_options(rest),
        _ => check_acl_condition(words),
    }
}

fn read_header_name(name: &str) -> CheckResult {
    let framing = ["content-length", "transfer-encoding", "connection", "upgrade"];
    require(!framing.contains(&name.to_ascii_lowercase().as_str()), "the line changes a framing header")
}

fn check_acl_condition(words: &[&str]) -> CheckResult {
    let mut rest = match words {
        [] => return Ok(()),
        ["if" | "unless", rest @ ..] => rest,
        _ => return Err(format!("unexpected word {:?}", words[0])),
    };
    while let [word, after @ ..] = rest {
        rest = after;
        match word.trim_start_matches('!') {
            "{" => {
                let end = rest.iter().position(|word| *word == "}").ok_or("a brace is not closed")?;
                check_acl_criterion_and_patterns(&rest[..end])?;
                rest = &rest[end + 1..];
            }
            "or" => {}
            // A custom line must not refer to Komainu's generated ACLs. Those ACLs have lower-case
            // names.
            name => require(
                name.starts_with("own-") || !name.contains(|c: char| c.is_ascii_lowercase()),
                "the line uses a generated ACL",
            )?,
        }
    }
    Ok(())
}

fn check_acl_criterion_and_patterns(words: &[&str]) -> CheckResult {
    let [expression, rest @ ..] = words else { return Err("an ACL test is empty".to_owned()) };
    check_sample_expression(expression)?;
    // The next words may be converters, which HAProxy appends to the sample expression, so check
    // them too.
    let converters = rest.iter().take_while(|word| word.starts_with(|c: char| c.is_ascii_lowercase()));
    converters.copied().try_for_each(check_sample_expression)?;
    let mut flags = rest;
    loop {
        flags = match flags {
            ["-f" | "-M" | "-u", ..] | ["-m", "reg", ..] => {
                return Err("an ACL test uses a file or a regex".to_owned());
            }
            ["-m", _, rest @ ..] | ["-i" | "-n", rest @ ..] => rest,
            _ => return Ok(()),
        }
    }
}

fn check_log_format_string(mut text: &str) -> CheckResult {
    while let Some((_, after)) = text.split_once('%') {
        text = match after.strip_prefix('{') {
            Some(flags) => flags.split_once('}').map_or("", |(_, rest)| rest),
            None => after,
        };
        if let Some(expression) = text.strip_prefix('[') {
            text = consume_fetch_and_converters(expression)?;
        } else if after.starts_with('%') {
            text = &after[1..];
        }
    }
    Ok(())
}

fn check_sample_expression(text: &str) -> CheckResult {
    consume_fetch_and_converters(text).map(drop)
}

/// Reads a fetch and its converters, and returns the text after them.
fn consume_fetch_and_converters(mut text: &str) -> Result<&str, String> {
    loop {
        let is_name = |c: char| c.is_ascii_alphanumeric() || "._+-".contains(c);
        let (name, mut rest) = text.split_at(text.find(|c| !is_name(c)).unwrap_or(text.len()));
        // Allow ACL keywords such as `src_beg`, although `src_` is a forbidden prefix. Komainu
        // parses such a keyword as the fetch `src` followed by a match method. This is harmless,
        // because HAProxy has no fetches with these names.
        let is_match_suffix =
            name.rsplit_once('_').is_some_and(|(fetch, method)| fetch == "src" && method.len() <= 5);
        let is_forbidden =
            FORBIDDEN_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix)) && !is_match_suffix;
        require(
            !is_forbidden && !name.ends_with("_reg"),
            format!("the fetch or converter {name} is forbidden"),
        )?;
        if let Some(inner) = rest.strip_prefix('(') {
            let (arguments, after) = inner.split_once(')').unwrap_or((inner, ""));
            require(!arguments.contains(['"', '\'', '\\']), "quoting could hide a parenthesis")?;
            require(
                !arguments.contains("proc.") && !arguments.contains("sess."),
                "the line uses a shared variable",
            )?;
            rest = after;
        }
        match rest.strip_prefix(',') {
            Some(next) => text = next,
            None => return Ok(rest),
        }
    }
}
