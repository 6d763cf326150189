//! Simulates one file of a disk. For each sector, the simulation stores the durable content and all
//! later versions.
//!
//! A disk writes whole sectors, in any order and at any moment between two syncs. So after a power
//! cut, a sector can hold any version from the durable one to the newest one. The file can have any
//! length that it had since the last sync. [`Fate::Torn`] and [`Fate::Reordered`] go further:
//! they can keep a write, and lose an earlier one in the same sector.
//!
//! A disk can also *lie*: it confirms a write and its sync, but loses the data or writes it to the
//! wrong place. Reads return the written data until the next power cut. After the power cut, the
//! damage is visible, but only in *damageable* sectors.
//!
//! A synced sector becomes damageable when a later sync writes other sectors of the same file. The
//! simulation never damages the data of the last sync. A log would mistake such damage for a *torn
//! tail*, which is a write that a power cut left incomplete.

use std::{collections::BTreeMap, ops::Range};

use super::Randomness;

/// Bytes per sector. A disk writes a sector completely or not at all.
pub const SECTOR: usize = 512;

/// The number of an operation on a disk. All files of a disk share one sequence of numbers.
pub type OpNumber = u64;

/// The effect of a power cut on unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// All changes are lost.
    Lost,
    /// All changes are kept.
    Kept,
    /// Writes before the operation `upto` are kept, and later writes are lost. The operation `upto`
    /// itself is torn: only its sectors before `sector` are kept.
    Prefix {
        /// The operation that the power cut interrupted.
        upto: OpNumber,
        /// The first lost sector, counted from the start of the file.
        sector: u64,
    },
    /// Each sector keeps a random version, independently of the other sectors. So writes appear
    /// reordered and torn.
    Scattered,
    /// Each sector of each write survives or is lost, independently of all other writes. So does
    /// each change of a length or a name. The number is the seed that selects the survivors.
    Torn(u64),
    /// Like [`Torn`](Self::Torn), but each write survives or is lost as a whole.
    Reordered(u64),
}

/// The content of a sector after an operation.
#[derive(Clone, Debug)]
struct Version {
    op: OpNumber,
    bytes: Box<[u8; SECTOR]>,
    /// The bytes of the sector that the operation wrote. Empty unless it was a write.
    written: Range<usize>,
}

/// The actual result of a write that a disk falsely confirms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// The write never happened.
    Lost,
    /// The disk writes the data to a wrong position, which is the given number of sectors after the
    /// right one. The position wraps around at the end of the file.
    Misdirected(u64),
}

#[derive(Clone, Debug)]
struct Lied {
    lie: Lie,
    /// The number of the sync that confirmed the write.
    batch: u64,
    /// The written sectors, each as `(sector, [old content, intended new content])`.
    sectors: Vec<(u64, [Box<[u8; SECTOR]>; 2])>,
}

/// A file's content and its pending changes.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    live: Vec<u8>,
    /// The versions of each sector that was written since the last sync. The first version is the
    /// durable one and has the operation number 0.
    dirty: BTreeMap<u64, Vec<Version>>,
    /// All lengths that the file has had since the last sync. The first element is the durable
    /// length and has the operation number 0. Empty if the length has not changed.
    lengths: Vec<(OpNumber, usize)>,
    /// The sectors that a failed sync marked as clean but did not write, each with its old durable
    /// content.
    forsaken: BTreeMap<u64, Version>,
    /// The number of syncs that wrote at least one sector.
    batches: u64,
    /// For each sector, the number of the sync that makes the sector's last write durable. 0 if the
    /// sector was never written.
    written: Vec<u64>,
    lies: Vec<Lied>,
}

impl Image {
    /// A file of zeros whose length is not durable yet.
    pub(super) fn zeros(op: OpNumber, size: usize) -> Self {
        Self { live: vec![0; size], lengths: vec![(0, 0), (op, size)], ..Self::default() }
    }

    /// A file whose content is durable.
    pub(super) fn durable(live: Vec<u8>) -> Self {
        Self { live, ..Self::default() }
    }

    /// The current content, with all unsynced changes. Programs read this content.
    pub(super) fn live(&self) -> &[u8] {
        &self.live
    }

    /// Writes the bytes and extends the file if necessary.
    pub(super) fn write(&mut self, op: OpNumber, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        if end > self.live.len() {
            self.resize(op, end);
        }
        let sectors = (offset / SECTOR) as u64..=((end - 1) / SECTOR) as u64;
        for sector in sectors.clone() {
            self.save_durable_version(sector);
        }
        self.live[offset..end].copy_from_slice(bytes);
        for sector in sectors {
            let start = sector as usize * SECTOR;
            let written = offset.saturating_sub(start)..(end - start).min(SECTOR);
            let version = Version { op, bytes: self.sector(sector), written };
            self.dirty.entry(sector).or_default().push(version);
            if self.written.len() <= sector as usize {
                self.written.resize(self.live.len().div_ceil(SECTOR).max(sector as usize + 1), 0);
            }
            self.written[sector as usize] = self.batches + 1;
        }
    }

    /// Like [`write`](Self::write), but the disk falsely confirms the write. `lie` says what really
    /// happens to the data.
    pub(super) fn write_lying(&mut self, op: OpNumber, offset: usize, bytes: &[u8], lie: Lie) {
        if bytes.is_empty() {
            return;
        }
        let sectors = (offset / SECTOR) as u64..=((offset + bytes.len() - 1) / SECTOR) as u64;
        let before: Vec<_> = sectors.clone().map(|sector| self.sector(sector)).collect();
        self.write(op, offset, bytes);
        let sectors =
            sectors.zip(before).map(|(sector, before)| (sector, [before, self.sector(sector)]));
        let lied = Lied { lie, batch: self.batches + 1, sectors: sectors.collect() };
        self.lies.push(lied);
    }

    pub(super) fn has_lied(&self) -> bool {
        !self.lies.is_empty()
    }

    pub(super) fn forget_lies(&mut self) {
        self.lies.clear();
    }

    fn is_damageable(&self, sector: u64) -> bool {
        self.written.get(sector as usize).is_some_and(|batch| *batch < self.batches)
    }

    /// The sectors that the simulator is allowed to damage: those that were made durable before the
    /// last sync and have not been written since.
    pub(super) fn damageable(&self) -> Vec<u64> {
        (0..self.written.len() as u64)
            .filter(|sector| self.written[*sector as usize] > 0 && self.is_damageable(*sector))
            .collect()
    }

    /// Damages the sectors of the writes that the disk has falsely confirmed. Skips sectors that
    /// were written again, and sectors that are not [`damageable`](Self::damageable). Returns
    /// whether any sector was damaged.
    fn reveal(&mut self) -> bool {
        let mut revealed = false;
        for Lied { lie, batch, sectors } in std::mem::take(&mut self.lies) {
            for (sector, [before, after]) in sectors {
                if self.written.get(sector as usize) != Some(&batch) || !self.is_damageable(sector)
                {
                    continue;
                }
                self.put_back(sector, &before);
                revealed = true;
                if let Lie::Misdirected(shift) = lie {
                    let elsewhere = (sector + shift) % self.written.len() as u64;
                    if self.is_damageable(elsewhere) {
                        self.put_back(elsewhere, &after);
                    }
                }
            }
        }
        revealed
    }

    /// Changes the length. New bytes are zeros.
    pub(super) fn resize(&mut self, op: OpNumber, size: usize) {
        if self.lengths.is_empty() {
            self.lengths.push((0, self.live.len()));
        }
        self.lengths.push((op, size));
        if size < self.live.len() {
            // Overwrite the removed part with zeros. The file may grow again before the truncation
            // is durable, and reads of the new part must return zeros.
            let zeros = vec![0; self.live.len() - size];
            let end = self.live.len();
            let first = (size / SECTOR) as u64;
            for sector in first..=((end - 1) / SECTOR) as u64 {
                self.save_durable_version(sector);
            }
            self.live[size..].copy_from_slice(&zeros);
            for sector in first..=((end - 1) / SECTOR) as u64 {
                let version = Version { op, bytes: self.sector(sector), written: 0..0 };
                self.dirty.entry(sector).or_default().push(version);
            }
        }
        self.live.resize(size, 0);
    }

    /// Makes all changes durable.
    pub(super) fn sync(&mut self) {
        self.batches += u64::from(!self.dirty.is_empty());
        self.dirty.clear();
        self.lengths.clear();
    }

    /// Simulates a failed sync. After such a failure, a kernel marks the unwritten pages as clean,
    /// so a later successful sync does not write them. The loss becomes visible only at the next
    /// power cut.
    pub(super) fn fail_sync(&mut self) {
        for (sector, mut versions) in std::mem::take(&mut self.dirty) {
            self.forsaken.insert(sector, versions.swap_remove(0));
        }
    }

    /// Saves the durable version of a sector. Does nothing if the sector has already changed since
    /// the last sync. Call this before each change of a sector.
    fn save_durable_version(&mut self, sector: u64) {
        if !self.dirty.contains_key(&sector) {
            let live = |image: &Self| Version { op: 0, bytes: image.sector(sector), written: 0..0 };
            let durable = self.forsaken.remove(&sector).unwrap_or_else(|| live(self));
            self.dirty.insert(sector, vec![durable]);
        }
    }

    /// Applies a power cut to all pending changes.
    pub(super) fn power_cut(&mut self, fate: Fate, rng: &mut dyn Randomness) -> Outcome {
        let mut outcome = Outcome::default();
        let repeats = matches!(fate, Fate::Torn(_) | Fate::Reordered(_));
        let dirty = std::mem::take(&mut self.dirty);
        let mut sizes = std::mem::take(&mut self.lengths);
        if sizes.is_empty() {
            sizes.push((0, self.live.len()));
        }
        let at = match fate {
            Fate::Lost | Fate::Torn(_) | Fate::Reordered(_) => 0,
            Fate::Kept => sizes.len() - 1,
            Fate::Prefix { upto, .. } => sizes.iter().rposition(|(op, _)| *op <= upto).unwrap_or(0),
            Fate::Scattered if sizes.len() == 1 => 0,
            Fate::Scattered => rng.below(sizes.len() as u64) as usize,
        };
        self.live.resize(sizes[at].1, 0);
        for (sector, version) in std::mem::take(&mut self.forsaken) {
            self.put_back(sector, &version.bytes);
            outcome.lost += 1;
        }
        for (&sector, versions) in &dirty {
            let at = match fate {
                Fate::Lost | Fate::Torn(_) | Fate::Reordered(_) => 0,
                Fate::Kept => versions.len() - 1,
                Fate::Prefix { upto, sector: torn } => {
                    let kept = |v: &Version| v.op < upto || (v.op == upto && sector < torn);
                    versions.iter().rposition(kept).unwrap_or(0)
                }
                Fate::Scattered => rng.below(versions.len() as u64) as usize,
            };
            self.put_back(sector, &versions[at].bytes);
            if !repeats {
                outcome.count(Some(at), versions);
            }
        }
        if repeats {
            self.repeat_some(&dirty, &sizes[1..], matches!(fate, Fate::Torn(_)), rng);
            for (&sector, versions) in &dirty {
                let found = self.sector(sector);
                outcome
                    .count(versions.iter().rposition(|version| version.bytes == found), versions);
            }
        }
        outcome.lied = self.reveal();
        outcome
    }

    /// Repeats a random half of the unsynced operations on the durable content. With `tears`, each
    /// sector of a write has its own chance.
    fn repeat_some(
        &mut self,
        dirty: &BTreeMap<u64, Vec<Version>>,
        sizes: &[(OpNumber, usize)],
        tears: bool,
        rng: &mut dyn Randomness,
    ) {
        // For each operation: the length that it set, and the bytes that it wrote, by offset.
        let mut operations = BTreeMap::new();
        for &(op, size) in sizes {
            operations.insert(op, (size, Vec::new()));
        }
        for (&sector, versions) in dirty {
            for Version { op, bytes, written } in versions {
                if !written.is_empty() {
                    let offset = sector as usize * SECTOR + written.start;
                    operations.entry(*op).or_default().1.push((offset, &bytes[written.clone()]));
                }
            }
        }
        for (size, pieces) in operations.into_values() {
            let survives = rng.bits() & 1 == 0;
            if pieces.is_empty() && survives {
                self.live.resize(size, 0);
            }
            for (offset, bytes) in pieces {
                let survives = if tears { rng.bits() & 1 == 0 } else { survives };
                if survives {
                    let end = offset + bytes.len();
                    self.live.resize(end.max(self.live.len()), 0);
                    self.live[offset..end].copy_from_slice(bytes);
                }
            }
        }
    }

    fn put_back(&mut self, sector: u64, bytes: &[u8; SECTOR]) {
        let from = sector as usize * SECTOR;
        if from < self.live.len() {
            let to = (from + SECTOR).min(self.live.len());
            self.live[from..to].copy_from_slice(&bytes[..to - from]);
        }
    }

    /// Flips one bit of the stored data.
    pub(super) fn flip(&mut self, byte: usize, bit: u8) {
        if let Some(byte) = self.live.get_mut(byte) {
            *byte ^= 1 << (bit & 7);
        }
    }

    fn sector(&self, sector: u64) -> Box<[u8; SECTOR]> {
        let mut bytes = Box::new([0; SECTOR]);
        let from = sector as usize * SECTOR;
        let to = (from + SECTOR).min(self.live.len());
        if from < to {
            bytes[..to - from].copy_from_slice(&self.live[from..to]);
        }
        bytes
    }
}

/// Counts what a power cut did to the sectors with unsynced writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Number of sectors that lost all unsynced writes.
    pub lost: u64,
    /// Number of sectors that kept all unsynced writes.
    pub kept: u64,
    /// Number of sectors that kept only some of their unsynced writes.
    pub between: u64,
    /// Whether the power cut revealed a falsely confirmed write.
    pub lied: bool,
}

impl Outcome {
    /// Counts a sector that has the version `at`, or a mixture of its versions.
    fn count(&mut self, at: Option<usize>, versions: &[Version]) {
        match at {
            Some(0) => self.lost += 1,
            Some(at) if at == versions.len() - 1 => self.kept += 1,
            _ => self.between += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use conclave_consensus::Random;

    use super::*;

    fn written() -> Image {
        let mut image = Image::zeros(1, 4 * SECTOR);
        image.sync();
        image.write(2, 100, &[1; 600]);
        image.write(3, 600, &[2; 1000]);
        image
    }

    #[test]
    fn a_power_cut_can_lose_or_keep_all_pending_writes() {
        let mut rng = Random::new(0);
        let mut lost = written();
        lost.power_cut(Fate::Lost, &mut rng);
        assert!(lost.live().iter().all(|byte| *byte == 0));
        let (mut kept, before) = (written(), written());
        kept.power_cut(Fate::Kept, &mut rng);
        assert_eq!(kept.live(), before.live());
    }

    #[test]
    fn a_torn_write_ends_at_a_sector() {
        let mut image = written();
        image.power_cut(Fate::Prefix { upto: 3, sector: 2 }, &mut Random::new(0));
        assert!(image.live()[100..600].iter().all(|byte| *byte == 1));
        assert!(image.live()[600..1024].iter().all(|byte| *byte == 2));
        assert!(
            image.live()[1024..].iter().all(|byte| *byte == 0),
            "sectors from the second on were not reached"
        );
    }

    #[test]
    fn scattered_sectors_hold_any_version() {
        let mut seen = BTreeSet::new();
        for seed in 0..256 {
            let mut image = written();
            image.power_cut(Fate::Scattered, &mut Random::new(seed));
            seen.insert((image.live()[100], image.live()[650], image.live()[1100]));
        }
        // Every combination of versions must occur. Sector 1 has three versions, and sectors 0 and
        // 2 have two each.
        assert_eq!(seen.len(), 2 * 3 * 2);
    }

    #[test]
    fn a_write_can_survive_without_an_earlier_one_in_its_sector() {
        let seen = |fate: Fate| {
            let bytes = (0..512).map(|seed| {
                let mut image = written();
                image.power_cut(fate, &mut Random::new(seed));
                [100, 550, 1000, 1100].map(|at| image.live()[at])
            });
            bytes.collect::<BTreeSet<_>>()
        };
        let whole = [[0, 0, 0, 0], [0, 0, 2, 2], [1, 1, 0, 0], [1, 1, 2, 2]];
        assert_eq!(seen(Fate::Reordered(0)), BTreeSet::from(whole));
        assert_eq!(seen(Fate::Torn(0)).len(), 16);
    }

    #[test]
    fn a_write_can_survive_without_the_length_of_its_file() {
        let lengths = (0..64).map(|seed| {
            let mut image = Image::zeros(1, SECTOR);
            image.write(2, 0, &[1; 10]);
            image.power_cut(Fate::Reordered(0), &mut Random::new(seed));
            image.live().len()
        });
        assert_eq!(lengths.collect::<BTreeSet<_>>(), BTreeSet::from([0, 10, SECTOR]));
    }

    #[test]
    fn a_successful_sync_after_a_failed_one_does_not_save_the_data() {
        let mut image = written();
        image.fail_sync();
        assert!(image.live()[100] == 1, "the program still reads what it wrote");
        image.sync();
        image.power_cut(Fate::Kept, &mut Random::new(0));
        assert!(image.live().iter().all(|byte| *byte == 0));
    }

    #[test]
    fn a_lie_becomes_visible_once_its_sector_is_damageable() {
        let lied = |lie, later: bool| {
            let mut image = Image::zeros(1, 4 * SECTOR);
            image.sync();
            image.write(2, 0, &[1; SECTOR]);
            image.write(2, 2 * SECTOR, &[4; SECTOR]);
            image.sync();
            image.write_lying(3, SECTOR, &[2; SECTOR], lie);
            image.sync();
            if later {
                image.write(4, 3 * SECTOR, &[3; SECTOR]);
                image.sync();
            }
            assert_eq!(image.live()[SECTOR], 2, "reads return the written data");
            let outcome = image.power_cut(Fate::Kept, &mut Random::new(0));
            let sectors: Vec<u8> = (0..4).map(|sector| image.live()[sector * SECTOR]).collect();
            (outcome.lied, sectors)
        };
        assert_eq!(lied(Lie::Lost, true), (true, vec![1, 0, 4, 3]));
        assert_eq!(lied(Lie::Misdirected(1), true), (true, vec![1, 0, 2, 3]));
        assert_eq!(
            lied(Lie::Lost, false),
            (false, vec![1, 2, 4, 0]),
            "the last batch is safe from lies"
        );
    }

    #[test]
    fn a_later_write_of_the_sector_repairs_a_lie() {
        let mut image = Image::zeros(1, 2 * SECTOR);
        image.write_lying(2, 0, &[1; 100], Lie::Lost);
        image.sync();
        image.write(3, 100, &[2; 100]);
        image.sync();
        image.write(4, SECTOR, &[3; 100]);
        image.sync();
        assert_eq!(image.damageable(), [0]);
        assert!(!image.power_cut(Fate::Lost, &mut Random::new(0)).lied);
        assert_eq!((image.live()[0], image.live()[100]), (1, 2));
    }

    #[test]
    fn a_length_that_was_not_synced_may_be_lost() {
        let mut image = Image::zeros(1, SECTOR);
        image.power_cut(Fate::Lost, &mut Random::new(0));
        assert_eq!(image.live().len(), 0);
        let mut image = Image::zeros(1, SECTOR);
        image.sync();
        image.write(2, 0, &[7; SECTOR]);
        image.sync();
        image.resize(3, 10);
        image.resize(4, SECTOR);
        assert!(image.live()[10..].iter().all(|byte| *byte == 0), "a cut tail reads as zeros");
        image.power_cut(Fate::Lost, &mut Random::new(0));
        assert!(image.live().iter().all(|byte| *byte == 7), "the cut was not durable");
    }
}
