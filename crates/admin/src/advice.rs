//! Completes the commands that messages recommend, so that they reach the same cluster.

use conclave_config::layout::quoted;

use crate::arguments::Arguments;

/// The beginnings of the recommended commands that administer a running cluster.
const ADMINISTERING: [&str; 5] =
    ["conclave store ", "conclave node ", "conclave txn ", "etcdctl member ", "etcdctl alarm "];

/// Adds the connection flags of `arguments` to each such command that `text` has in backquotes.
/// Without these flags, the command would go to whichever cluster has the default address. The
/// password is left out. So are variables, because `etcdctl` refuses a flag whose variable is set.
pub fn with_connection(text: &str, arguments: &Arguments) -> String {
    // The user and the certificate of a store cannot administer the cluster.
    let names: &[&str] = match arguments.named_store() {
        Some(_) => &["endpoints", "cacert", "insecure-skip-tls-verify"],
        None => &["endpoints", "cacert", "insecure-skip-tls-verify", "cert", "key", "user"],
    };
    let flag = |name: &&str| {
        let mut value = arguments.typed(name)?;
        if *name == "user" && arguments.text("password").is_none() {
            value = value.split(':').next()?;
        }
        Some(format!(" --{name}={}", quoted(value)))
    };
    let flags: String = names.iter().filter_map(flag).collect();
    let complete = |(at, part): (usize, &str)| {
        let is_command = at % 2 == 1 && ADMINISTERING.iter().any(|start| part.starts_with(start));
        if is_command { format!("{part}{flags}") } else { part.to_owned() }
    };
    text.split('`').enumerate().map(complete).collect::<Vec<_>>().join("`")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::STATUS;

    #[test]
    fn passwords_and_variables_are_left_out() {
        let line = ["--user=root:secret".into(), "--cacert=a b".into()];
        let variables = [("ETCDCTL_ENDPOINTS".into(), "a:1".into())];
        let arguments = Arguments::parse(&STATUS, &line, variables).unwrap().unwrap();
        let told = with_connection("Run `etcdctl alarm disarm`.", &arguments);
        assert_eq!(told, "Run `etcdctl alarm disarm --cacert='a b' --user=root`.");
    }
}
