//! Reads and writes sizes in bytes as people write them.

use crate::values::clean;

/// Describes the texts that [`parse_size`] accepts, for error messages.
pub const SIZE_EXPECTED: &str = "expected a size such as 512MiB, 2Gi, 1.5GB or a number of bytes";

/// Parses a size. As in Kubernetes, `Ki`, `Mi`, `Gi`, `Ti` and `Pi` are powers of 1,024, and `K`,
/// `M`, `G`, `T` and `P` are powers of 1,000. A final `B`, a space before the unit, and the case
/// make no difference. The result is rounded down to whole bytes.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let text = clean(text);
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = (&text[..end], clean(&text[end..]).to_ascii_lowercase());
    let power = |prefix| Some(b"kmgtp".iter().position(|known| known == prefix)? as u32 + 1);
    let factor = match unit.strip_suffix('b').unwrap_or(&unit).as_bytes() {
        [] => return number.parse().ok(),
        [prefix] => 1_000_u128.pow(power(prefix)?),
        [prefix, b'i'] => 1_024_u128.pow(power(prefix)?),
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(factor)? / divisor).try_into().ok()
}

/// Writes a rounded size, such as `1.5 KiB` or `20 MiB`.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).min(5);
    let number = bytes as f64 / (1_u64 << (10 * power)) as f64;
    let decimals = usize::from(power > 0 && number < 10.0);
    format!("{number:.decimals$} {}", ["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for text in ["2GiB", "2Gi", " 2 gib\r", "2.0\u{a0}GiB", "2048Mi", "2147483648"] {
            assert_eq!(parse_size(text), Some(2 << 30), "{text}");
        }
        assert_eq!(parse_size("1.5GB"), Some(1_500_000_000));
        for bad in ["", "GiB", ".G", "-1", "1.5", "1,5G", "1.2.3G", "1iB", "2Gx", "99999Pi", "1é"]
        {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
    }

    #[test]
    fn written_sizes_can_be_read_again() {
        let sizes = [0, 1023, 1536, 20 << 20, 2 << 30];
        assert_eq!(sizes.map(format_size), ["0 B", "1023 B", "1.5 KiB", "20 MiB", "2.0 GiB"]);
        assert_eq!(sizes.map(|bytes| parse_size(&format_size(bytes)).unwrap()), sizes);
    }
}
