//! Reads `~` at the start of a path. Neither a shell in `--flag=~/x`, nor YAML or systemd do this.

use std::path::Path;

/// Replaces a leading `~` by `home`. A path that exists as it is written stays, because earlier
/// releases have put data into a directory with the name `~`.
///
/// # Errors
/// The expected form, if the home directory is unknown, or is that of another user.
pub fn expand(path: &str, home: Option<&str>) -> Result<String, &'static str> {
    let Some(rest) = path.strip_prefix('~') else { return Ok(path.to_owned()) };
    let is_file_name = !rest.is_empty() && !rest.contains('/');
    if is_file_name || Path::new(path).exists() {
        return Ok(path.to_owned());
    }
    match home {
        Some(home) if !home.is_empty() && (rest.is_empty() || rest.starts_with('/')) => {
            Ok(format!("{home}{rest}"))
        }
        _ => Err("this home directory is unknown: give the whole path"),
    }
}
