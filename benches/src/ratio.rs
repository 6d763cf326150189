//! Calculates the ratio between two measurements that have run in turn, and how certain it is.

use std::fmt;

use crate::load::Measured;
use crate::report::middle;

/// Maximum probability that the true median is below the interval. The same limit applies above the
/// interval, so the confidence is at least 95 %.
const RISK: f64 = 0.025;

/// The median of the ratios of all rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    median: f64,
    /// The confidence interval of the median. `None` if there are too few rounds.
    interval: Option<(f64, f64)>,
}

impl Ratio {
    /// Divides a figure in `of` by the same figure in `to`, round by round. The speed of a shared
    /// machine drifts, so only results of the same round are comparable.
    pub(crate) fn of(of: &[&Measured], to: &[&Measured], figure: fn(&Measured) -> f64) -> Self {
        Self::of_rounds(of.iter().zip(to).map(|(of, to)| figure(of) / figure(to)).collect())
    }

    fn of_rounds(mut ratios: Vec<f64>) -> Self {
        ratios.sort_by(f64::total_cmp);
        let interval = outside(ratios.len()).map(|n| (ratios[n], ratios[ratios.len() - 1 - n]));
        Self { median: middle(ratios), interval }
    }

    /// Formats the ratio of two rates as the percentage by which the first rate is lower.
    pub(crate) fn as_loss(self) -> String {
        let loss = |ratio: f64| (1.0 - ratio) * 1e2;
        let interval = |(low, high)| format!(" ({:.1} to {:.1})", loss(high), loss(low));
        format!("{:.1} %{}", loss(self.median), self.interval.map(interval).unwrap_or_default())
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} times", self.median)?;
        self.interval.map_or(Ok(()), |(low, high)| write!(f, " ({low:.2} to {high:.2})"))
    }
}

/// The number of rounds on each side of the confidence interval. This is the sign test: each round
/// is below the true median with a probability of one half. The test assumes independent rounds.
fn outside(rounds: usize) -> Option<usize> {
    // The probability that exactly `below` rounds are below the median. Use its logarithm, because
    // the probability itself is too small for an `f64` after about 1,000 rounds.
    let mut exactly = -(rounds as f64);
    let mut at_most = 0.0;
    let is_unlikely = |below: &usize| {
        at_most += exactly.exp2();
        exactly += ((rounds - below) as f64 / (below + 1) as f64).log2();
        at_most <= RISK
    };
    (0..rounds).take_while(is_unlikely).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_table_of_the_sign_test() {
        let expected = [None, None, Some(0), Some(1), Some(5), Some(39), Some(955)];
        assert_eq!([0, 5, 6, 9, 20, 100, 2_000].map(outside), expected);
    }

    #[test]
    fn the_interval_of_nine_rounds_leaves_out_the_lowest_and_the_highest() {
        let ratio = Ratio::of_rounds(vec![0.95, 7.0, 0.9, 0.96, 0.97, 0.1, 0.94, 0.93, 1.02]);
        assert_eq!(ratio.to_string(), "0.95 times (0.90 to 1.02)");
        assert_eq!(ratio.as_loss(), "5.0 % (-2.0 to 10.0)");
    }

    #[test]
    fn few_rounds_have_no_interval() {
        let ratio = Ratio::of_rounds(vec![0.5, 1.0]);
        assert_eq!([ratio.to_string(), ratio.as_loss()], ["0.75 times", "25.0 %"]);
    }
}
