//! Keeps secrets out of messages. An error quotes the value that it refuses, and this value can be
//! a private key that was given in place of its file.

const HIDDEN: &str = "(hidden)";
/// The beginnings of secrets that are one word. All but the first two are in Base64, as in a Secret
/// of Kubernetes: a PEM file, a key of `age`, and the two comments that can begin its file.
const WORDS: [&str; 6] = [
    "AGE-SECRET-KEY-",
    "age-secret-key-",
    "LS0tLS1CRUdJTi",
    "QUdFLVNFQ1JFVC1L",
    "IyBjcmVhdGVk",
    "IyBwdWJsaWMg",
];
/// The end of the first and of the last line of a private key in PEM form.
const PEM: &str = "PRIVATE KEY-----";

pub(crate) fn has_key(text: &str) -> bool {
    text.contains(PEM) || WORDS.iter().any(|start| text.contains(start))
}

/// A message without private keys, and without the passwords in URLs.
#[must_use]
pub fn hide(message: &str) -> String {
    // Every second part lies between the first and the last line of a key.
    let outside = |(at, part)| if at % 2 == 0 { part } else { HIDDEN };
    let text = Vec::from_iter(message.split(PEM).enumerate().map(outside)).join(PEM);
    text.split_inclusive(ends_word).map(hide_in_word).collect()
}

/// A list of URLs without their parts `user:password@`, which no connection uses.
#[must_use]
pub fn without_logins(urls: &str) -> String {
    let strip = |url: &str| match (url.split_once("://"), url.rsplit_once('@')) {
        (Some((scheme @ ("http" | "https"), _)), Some((_, host))) => format!("{scheme}://{host}"),
        _ => url.to_owned(),
    };
    Vec::from_iter(urls.split(',').map(strip)).join(",")
}

fn ends_word(character: char) -> bool {
    matches!(character, ' ' | '"' | '`' | ',')
}

fn hide_in_word(word: &str) -> String {
    if let Some(start) = WORDS.iter().filter_map(|start| word.find(start)).min() {
        let end = word.trim_end_matches(ends_word).len();
        return format!("{}{HIDDEN}{}", &word[..start], &word[end..]);
    }
    if let Some((scheme, rest)) = word.split_once("://")
        && let Some((login, host)) = rest.rsplit_once('@')
        && let Some((user, _)) = login.split_once(':')
        && !user.contains('/')
    {
        return format!("{scheme}://{user}:{HIDDEN}@{host}");
    }
    word.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secret_is_hidden() {
        for text in [
            "cannot read -----BEGIN EC PRIVATE KEY-----*PRIVATE KEY-----: no such file",
            "unknown flag -----BEGIN PRIVATE KEY-----*",
            "invalid \"http://a:1,https://ann:*@b:2\": why",
            "file:///a:b@c and AGE-SECRET-KEY",
        ] {
            assert_eq!(hide(&text.replace('*', "s/3@t")), text.replace('*', HIDDEN));
        }
        assert_eq!(hide("\"AGE-SECRET-KEY-1A\": why"), "\"(hidden)\": why");
    }
}
