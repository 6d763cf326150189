//! Completes the commands that messages recommend, so that they run as they are printed.
//!
//! A message has a command in backquotes, with all its operands. A word in capitals stands for a
//! value that the message does not know. This module fills in those that the command line has.

use conclave_config::{layout::quoted, secrets::without_logins};

use crate::arguments::Arguments;
use crate::output::notice;

/// The beginnings of the recommended commands that administer a running cluster.
const ADMINISTERING: [&str; 10] = [
    "conclave store ",
    "conclave node ",
    "conclave txn ",
    "conclave upgrade ",
    "conclave status",
    "conclave archive copy ",
    "conclave archive rewind ",
    "conclave archive restore ",
    "etcdctl member ",
    "etcdctl alarm ",
];
/// The beginnings of the recommended commands that also work with the credentials of a store.
const OF_TENANTS: [&str; 3] = ["conclave get ", "conclave watch ", "conclave store compact "];
/// The flags that name a source, beside `--from`. The password is left out.
const SOURCE: [&str; 6] = [
    "from-store",
    "from-cacert",
    "from-insecure-skip-tls-verify",
    "from-cert",
    "from-key",
    "from-user",
];

/// Completes each command that `text` has in backquotes. Without the connection flags, a command
/// would go to whichever cluster has the default address.
pub fn with_connection(text: &str, arguments: &Arguments) -> String {
    let part = |(at, part): (usize, &str)| match at % 2 {
        1 => complete(part, arguments),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(part).collect::<Vec<_>>().join("`")
}

/// Prints a message that can recommend a command.
pub fn advise(text: &str, arguments: &Arguments) {
    notice(&with_connection(text, arguments));
}

/// The flags of the command line that open a connection, apart from the endpoints and passwords.
/// Each flag begins with a space.
pub fn credential_flags(arguments: &Arguments) -> String {
    flags(&["cacert", "insecure-skip-tls-verify", "cert", "key", "user"], arguments)
}

fn complete(recommended: &str, arguments: &Arguments) -> String {
    // The value in the message stays, because a command refuses a repeated flag.
    let missing = |names: &[&str]| {
        let is_missing = |name: &&str| !recommended.contains(&format!(" --{name}="));
        flags(&Vec::from_iter(names.iter().copied().filter(is_missing)), arguments)
    };
    let mut command = recommended.to_owned();
    if arguments.typed("from").is_some() {
        let source = flags(&["from"], arguments) + &missing(&SOURCE);
        command = command.replace(" --from=ENDPOINTS", &source);
    }
    if let Some(file) = arguments.operand("FILE") {
        command = command.replace("--snapshot=FILE", &format!("--snapshot={}", quoted(file)));
    }
    let reads_archive = recommended.starts_with("conclave archive ") && command.contains(" URL");
    if reads_archive && let Some(url) = arguments.operand("URL") {
        let moment = flags(&["at", "revision"], arguments);
        let moment = if moment.is_empty() { " --at=latest" } else { &moment };
        command = command.replace(" --at=TIME", moment);
        command = command.replacen(" URL", &format!(" {}", quoted(url)), 1);
        if recommended.contains("--at=") {
            command += &missing(&["history"]);
        }
    }
    let reads_back_ups =
        recommended.contains(" --snapshot=") || recommended.starts_with("conclave store restore ");
    if reads_archive || reads_back_ups || recommended.starts_with("conclave store replace ") {
        command += &missing(&["identity"]);
    }
    if reads_back_ups {
        command += &missing(&["bump-revision"]);
    }
    let is_of_tenant = OF_TENANTS.iter().any(|start| recommended.starts_with(start));
    if is_of_tenant || ADMINISTERING.iter().any(|start| recommended.starts_with(start)) {
        command += &missing(&["endpoints", "cacert", "insecure-skip-tls-verify"]);
        // The user and the certificate of a store cannot administer the cluster.
        if is_of_tenant || arguments.named_store().is_none() {
            command += &missing(&["cert", "key", "user"]);
        }
    }
    command
}

/// Repeats these flags of the command line, without passwords. Variables are left out, because
/// `etcdctl` refuses a flag whose variable is set.
fn flags(names: &[&str], arguments: &Arguments) -> String {
    let flag = |name: &&str| {
        let mut value = arguments.typed(name)?;
        if let Some(prefix) = name.strip_suffix("user")
            && arguments.text(&format!("{prefix}password")).is_none()
        {
            value = value.split(':').next()?;
        }
        Some(format!(" --{name}={}", quoted(without_logins(value))))
    };
    names.iter().filter_map(flag).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::STATUS;

    #[test]
    fn the_source_is_filled_in_without_its_password() {
        let create = crate::Command { name: "store create", ..STATUS };
        let line = ["--from=https://b:secret@a:1", "--from-store=b", "--from-user=root:secret"]
            .map(Into::into);
        let arguments = Arguments::parse(&create, &line, []).unwrap().unwrap();
        let told = with_connection("`conclave store create c --from=ENDPOINTS`", &arguments);
        assert_eq!(
            told,
            "`conclave store create c --from=https://a:1 --from-store=b --from-user=root`"
        );
    }

    #[test]
    fn a_flag_of_the_message_is_not_repeated() {
        let arguments =
            Arguments::parse(&STATUS, &["--endpoints=a:1".into()], []).unwrap().unwrap();
        let text = "`conclave status --endpoints=b:2`";
        assert_eq!(with_connection(text, &arguments), text);
    }

    #[test]
    fn passwords_and_variables_are_left_out() {
        let line = ["--user=root:secret".into(), "--cacert=a b".into()];
        let variables = [("ETCDCTL_ENDPOINTS".into(), "a:1".into())];
        let arguments = Arguments::parse(&STATUS, &line, variables).unwrap().unwrap();
        let told = with_connection("Run `etcdctl alarm disarm`.", &arguments);
        assert_eq!(told, "Run `etcdctl alarm disarm --cacert='a b' --user=root`.");
    }
}
