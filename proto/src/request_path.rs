//! Hides the tokens in the paths that visitors have requested.
//!
//! A token has no certain shape, because it can consist of words. Only the first segment of a path is therefore
//! shown, and only if it looks like the name of a section or of a common page.

use crate::keys::HIDDEN;

/// The longest name that is shown. `forgot-password` fits.
const MAX_NAME_LEN: usize = 16;
/// The longest word that is shown as a whole path, such as `login`. A longer one may be the code of a short link.
const MAX_LONE_WORD_LEN: usize = 5;
/// The extensions of the files that belong to a site, as opposed to those that its users share.
const SITE_FILE_EXTENSIONS: [&str; 8] = ["css", "html", "ico", "js", "json", "php", "txt", "xml"];

/// Replaces the parts of a path that may hold a token. The method and the host may precede the path.
pub fn hide_tokens(request: &str) -> String {
    let Some((start, path)) = request.split_once('/').filter(|(_, path)| !path.is_empty()) else {
        return request.to_owned();
    };
    match path.split_once('/') {
        None if is_common_page(path) => request.to_owned(),
        Some((first, "")) if is_common_page(first) => request.to_owned(),
        Some((first, rest)) if is_name(first) && !rest.is_empty() => format!("{start}/{first}/{HIDDEN}"),
        _ => format!("{start}/{HIDDEN}"),
    }
}

fn is_name(segment: &str) -> bool {
    segment.len() <= MAX_NAME_LEN
        && segment.bytes().all(|byte| byte.is_ascii_lowercase() || b"-_.".contains(&byte))
}

fn is_common_page(segment: &str) -> bool {
    let is_site_file: bool =
        segment.rsplit_once('.').is_some_and(|(_, end)| SITE_FILE_EXTENSIONS.contains(&end));
    is_name(segment) && (is_site_file || segment.len() <= MAX_LONE_WORD_LEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_section_or_a_common_page_is_shown() {
        for request in
            ["", "GET shop.example/", "shop.example/cart", "shop.example/admin/", "GET a/wp-login.php"]
        {
            assert_eq!(hide_tokens(request), request);
        }
        for (path, shown) in [
            ("/password-reset/purple-monkey", "/password-reset/(hidden)"),
            ("/s/a1/report.pdf", "/s/(hidden)"),
            ("/abc-defg-hij", "/(hidden)"),
            ("/abc-defg-hij/", "/(hidden)"),
            ("/bot12:Ab/send", "/(hidden)"),
            ("/3f9a1c.html", "/(hidden)"),
            ("/reset%2Ftoken", "/(hidden)"),
        ] {
            assert_eq!(hide_tokens(&format!("GET shop.example{path}")), format!("GET shop.example{shown}"));
        }
    }
}
