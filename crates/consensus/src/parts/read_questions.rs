//! Tracks the linearizable reads of a follower until its leader has answered.
//!
//! The follower sends a *question* to the leader, and the answer is a *read slot*. The follower can
//! serve its waiting reads after it has applied all entries up to that slot.

use std::collections::VecDeque;

use crate::{Effect, ReadError, ReadId, Settings, Slot, StepError, Time, mutant};

/// Number of heartbeat intervals after which an unanswered question is sent again.
const PATIENCE_BEATS: u32 = 2;

/// Identifies a follower's request for a read slot. The follower must apply the log up to this slot
/// before it can serve its reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// A random number that the follower draws at each boot. With this number, the follower
    /// recognises and ignores answers to questions from before the boot.
    pub life: u64,
    /// Counts the follower's questions since its boot.
    pub number: u64,
}

/// A follower's reads that wait for a read slot from the leader. The follower must apply the log up
/// to this slot before it serves the reads. To get the slot, the follower sends one `Question` for
/// all waiting reads.
#[derive(Clone, Debug)]
pub struct ReadQuestions {
    life: u64,
    /// The number of the last question.
    last: u64,
    /// The reads that wait for the next question.
    waiting: Vec<ReadId>,
    asked: VecDeque<Asked>,
    /// The number of reads in `waiting` and `asked`.
    count: usize,
}

#[derive(Clone, Debug)]
struct Asked {
    number: u64,
    reads: Vec<ReadId>,
    at: Time,
}

impl ReadQuestions {
    /// The state at boot. `life` is a random number that identifies this boot.
    #[must_use]
    pub fn new(life: u64) -> Self {
        Self { life, last: 0, waiting: Vec::new(), asked: VecDeque::new(), count: 0 }
    }

    /// Whether no read is waiting.
    #[doc(hidden)]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a read.
    ///
    /// # Errors
    /// [`StepError::Busy`] if [`Settings::reads_max`] reads are waiting.
    pub(super) fn add(&mut self, read: ReadId, settings: &Settings) -> Result<(), StepError> {
        if self.count >= settings.reads_max {
            return Err(StepError::Busy);
        }
        self.count += 1;
        self.waiting.push(read);
        Ok(())
    }

    /// Returns one question for all reads that arrived since the last question. Returns `None` if
    /// no read arrived, or if [`Settings::read_rounds_max`] questions are open.
    pub(super) fn ask(&mut self, now: Time, settings: &Settings) -> Option<Question> {
        if self.waiting.is_empty() || self.asked.len() >= settings.read_rounds_max {
            return None;
        }
        self.last += 1;
        if mutant!(ReadIdReused) {
            (self.life, self.last) = (0, 0);
        }
        let reads = std::mem::take(&mut self.waiting);
        self.asked.push_back(Asked { number: self.last, reads, at: now });
        Some(Question { life: self.life, number: self.last })
    }

    /// The time at which the oldest open question must be asked again. `None` if no question is
    /// open.
    #[must_use]
    pub fn late_at(&self, settings: &Settings) -> Option<Time> {
        let oldest = self.asked.iter().map(|asked| asked.at).min()?;
        Some(oldest.after(settings.timing.heartbeat * PATIENCE_BEATS))
    }

    /// Returns the questions that got no answer for two heartbeat intervals. The caller must send
    /// them again, because a question or its answer may be lost. A late answer to the first copy of
    /// a question is still valid.
    pub(super) fn ask_late_again(&mut self, now: Time, settings: &Settings) -> Vec<Question> {
        let (life, patience) = (self.life, settings.timing.heartbeat * PATIENCE_BEATS);
        let late = self.asked.iter_mut().filter(|asked| now.since(asked.at) >= patience);
        late.map(|asked| {
            asked.at = now;
            Question { life, number: asked.number }
        })
        .collect()
    }

    /// Handles the leader's answer. Serves the question's reads at the slot `at`. If `at` is
    /// `None`, the leader has refused the question, and the reads fail. Does nothing if the
    /// question is not open.
    pub(super) fn answered(
        &mut self,
        question: Question,
        at: Option<Slot>,
    ) -> impl Iterator<Item = Effect> + use<> {
        let is_it = |asked: &Asked| asked.number == question.number && self.life == question.life;
        let place = self.asked.iter().position(is_it);
        let asked = place.and_then(|place| self.asked.remove(place));
        let reads = asked.map(|asked| asked.reads).unwrap_or_default();
        self.count -= reads.len();
        reads.into_iter().map(move |id| match at {
            Some(at) => Effect::ReadReady { id, at },
            None => failed(id),
        })
    }

    /// Fails all reads, because the leader has changed.
    pub fn fail(&mut self) -> impl Iterator<Item = Effect> + use<> {
        self.count = 0;
        let asked = std::mem::take(&mut self.asked).into_iter().flat_map(|asked| asked.reads);
        std::mem::take(&mut self.waiting).into_iter().chain(asked).map(failed)
    }
}

fn failed(id: ReadId) -> Effect {
    Effect::ReadFailed { id, why: ReadError::LeaderChanged }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Timing;

    fn settings() -> Settings {
        let timing = Timing { heartbeat: Duration::from_nanos(5), ..Timing::default() };
        Settings { timing, reads_max: 3, read_rounds_max: 2, ..Settings::default() }
    }

    #[test]
    fn an_answer_counts_only_for_its_own_question() {
        let (settings, at) = (settings(), Slot(9));
        let mut questions = ReadQuestions::new(7);
        assert_eq!(questions.ask(Time(0), &settings), None);
        questions.add(ReadId(1), &settings).unwrap();
        questions.add(ReadId(2), &settings).unwrap();
        let first = questions.ask(Time(0), &settings).unwrap();
        questions.add(ReadId(3), &settings).unwrap();
        let second = questions.ask(Time(5), &settings).unwrap();
        assert_eq!(questions.add(ReadId(4), &settings), Err(StepError::Busy));
        assert_eq!(questions.answered(Question { life: 8, ..first }, Some(at)).count(), 0);
        let ready = Effect::ReadReady { id: ReadId(3), at };
        assert!(questions.answered(second, Some(at)).eq([ready]));
        assert_eq!(questions.answered(second, Some(at)).count(), 0);
        questions.add(ReadId(4), &settings).unwrap();
        assert!(questions.fail().eq([4, 1, 2].map(ReadId).map(failed)));
        assert_eq!(questions.answered(first, Some(at)).count(), 0);
    }

    #[test]
    fn a_question_without_an_answer_is_asked_again() {
        let settings = settings();
        let mut questions = ReadQuestions::new(7);
        questions.add(ReadId(1), &settings).unwrap();
        let first = questions.ask(Time(0), &settings).unwrap();
        questions.add(ReadId(2), &settings).unwrap();
        questions.ask(Time(5), &settings).unwrap();
        questions.add(ReadId(3), &settings).unwrap();
        assert_eq!(questions.ask(Time(6), &settings), None, "two questions are open");
        assert_eq!(questions.late_at(&settings), Some(Time(10)));
        assert_eq!(questions.ask_late_again(Time(9), &settings), []);
        assert_eq!(questions.ask_late_again(Time(10), &settings), [first]);
        assert_eq!(questions.late_at(&settings), Some(Time(15)));
        assert!(questions.answered(first, None).eq([failed(ReadId(1))]));
    }
}
