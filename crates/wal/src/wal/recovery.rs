//! Restores the log at boot: reads all segments in order, distinguishes a torn tail from damage,
//! and makes the remaining data durable. A *torn tail* consists of the remains of frames that were
//! not synced before a power cut.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consensus::{GroupId, mutant};

use super::{
    State, WalOptions, WalStats,
    frame::{self, Header, Stamp},
    index::{GroupLog, RecordLocation, Usage},
    record::{Reader, Record},
    segment::{self, Named, Segment},
};
use crate::{Disk, LogError, is_destroyed};

/// The time after which the first segment of a new log is urgent. The disk prepares a segment as
/// background work, which takes many seconds on a busy machine. But the start waits for this one.
const FIRST_SEGMENT_PATIENCE: Duration = Duration::from_secs(1);

/// The position after the last valid frame, and the LSN of the frame that was expected there.
#[derive(Clone, Copy, Debug)]
struct End {
    segment: usize,
    offset: usize,
    lsn: u64,
}

/// A byte range of a segment. The range contains the remains of frames that were never synced.
#[derive(Clone, Copy, Debug)]
struct Remains {
    segment: usize,
    from: usize,
    to: usize,
}

/// Reads the log on `disk`, or creates a new log if the disk is empty. Returns the log's id and its
/// state.
pub(super) fn recover(disk: &dyn Disk, options: &WalOptions) -> Result<(u64, State), LogError> {
    let (numbers, scrap) = survey(disk)?;
    let mut segments = Vec::with_capacity(numbers.len());
    let mut log_id = None;
    for number in numbers {
        let (id, segment) = segment::open(disk, number)?;
        if *log_id.get_or_insert(id) != id {
            return Err(LogError::Foreign {
                file: segment.name(),
                why: format!("it belongs to log {id:016x}, but the segments before it do not"),
            });
        }
        segments.push(Arc::new(segment));
    }
    let io = |operation| move |error| LogError::from_io(operation, error);
    let log_id = log_id.unwrap_or(options.log_id);
    let replay = if segments.is_empty() {
        for name in &scrap {
            disk.remove(name).map_err(io("removal of an unused file"))?;
        }
        let stamp = Stamp { log_id, segment: 1 };
        let began = Instant::now();
        let is_urgent = || began.elapsed() >= FIRST_SEGMENT_PATIENCE;
        let first = segment::create(disk, stamp, options.segment_bytes, None, &is_urgent)?;
        segments.push(Arc::new(first));
        let mut replay = Replay::new(log_id, 1);
        replay.usage.begin_segment();
        replay.end = Some(End { segment: 0, offset: segment::HEADER_BYTES, lsn: 1 });
        replay
    } else {
        let mut replay = Replay::new(log_id, segments[0].number);
        replay.run(&segments)?;
        for name in &scrap {
            disk.remove(name).map_err(io("removal of an unused file"))?;
        }
        // Sync the file names before the log relies on them. If the process crashed but the
        // operating system did not, some names may not be synced yet.
        disk.sync_names().map_err(io("sync of names"))?;
        replay
    };
    replay.finish(segments, options).map(|state| (log_id, state))
}

/// Returns the numbers of all segments. The numbers must have no gaps. Also returns the names of
/// the files that can be removed.
fn survey(disk: &dyn Disk) -> Result<(Vec<u32>, Vec<String>), LogError> {
    let (mut numbers, mut scrap) = (Vec::new(), Vec::new());
    for name in disk.list().map_err(|error| LogError::from_io("list", error))? {
        // Ignore hidden files, such as those of mount points and file managers. A segment is never
        // a hidden file.
        if name.starts_with('.') {
            continue;
        }
        match segment::classify(&name) {
            Named::Segment(number) => numbers.push(number),
            Named::Scrap => scrap.push(name),
            Named::Foreign => {
                return Err(LogError::Foreign {
                    file: name,
                    why: "no segment has such a name".to_owned(),
                });
            }
        }
    }
    numbers.sort_unstable();
    match numbers.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        Some(pair) => Err(missing(pair[0] + 1)),
        None => Ok((numbers, scrap)),
    }
}

fn missing(number: u32) -> LogError {
    LogError::Damaged {
        segment: segment::segment_name(number),
        offset: 0,
        why: "the file is missing".to_owned(),
    }
}

/// Whether the frame with the LSN `found` is the frame that the log expects next.
fn is_next(found: u64, missing: u64) -> bool {
    found == missing || mutant!(StaleFramesPass)
}

/// The state of the log, as far as the boot has restored it.
#[derive(Debug)]
struct Replay {
    log_id: u64,
    groups: BTreeMap<GroupId, GroupLog>,
    usage: Usage,
    floor: u32,
    /// Each segment except the first starts with state records. While the replay reads them, this
    /// set collects their groups. The field is `None` after the last of these records, and in the
    /// first segment.
    listed: Option<BTreeSet<GroupId>>,
    end: Option<End>,
    remains: Vec<Remains>,
    /// The highest `durable_upto` in the frame headers that were read so far.
    durable_upto: u64,
    /// The frames that are not known to be synced, oldest first. Each tuple has the LSN, the
    /// segment and the offset of a frame. A frame leaves this queue when a later frame reports it
    /// as synced.
    unproven: VecDeque<(u64, usize, usize)>,
}

impl Replay {
    fn new(log_id: u64, oldest: u32) -> Self {
        Self {
            log_id,
            groups: BTreeMap::new(),
            usage: Usage::starting_at(oldest),
            floor: 1,
            listed: None,
            end: None,
            remains: Vec::new(),
            durable_upto: 0,
            unproven: VecDeque::new(),
        }
    }

    fn run(&mut self, segments: &[Arc<Segment>]) -> Result<(), LogError> {
        let mut bytes = Vec::new();
        for (at, segment) in segments.iter().enumerate() {
            // It is safe to allocate this size: it comes from the segment's header, whose checksum
            // is already verified.
            let size_bytes = usize::try_from(segment.size_bytes).unwrap_or(usize::MAX);
            if bytes.len() != size_bytes {
                // Unlike `resize`, this gets its zeros from the allocator.
                bytes = vec![0; size_bytes];
            }
            segment
                .file
                .read_at(0, &mut bytes)
                .map_err(|error| LogError::from_io("read", error))?;
            self.segment(segments, at, &bytes)?;
        }
        match segments.first() {
            Some(oldest) if oldest.number > self.floor => Err(missing(self.floor)),
            _ => Ok(()),
        }
    }

    fn segment(
        &mut self,
        segments: &[Arc<Segment>],
        at: usize,
        bytes: &[u8],
    ) -> Result<(), LogError> {
        let stamp = Stamp { log_id: self.log_id, segment: segments[at].number };
        let mut offset = segment::HEADER_BYTES;
        let first = frame::at(bytes, offset, stamp).map(|(header, _)| header.lsn);
        let mut lsn = match (self.end, first) {
            // The first frame of this segment has the expected LSN, so no frame of the previous
            // segment is missing.
            (Some(end), Some(first)) if is_next(first, end.lsn) => {
                self.remains.clear();
                end.lsn
            }
            (Some(end), _) => return self.judge(segments, at, bytes, offset, end),
            (None, _) if segments[at].number == 1 => 1,
            (None, Some(first)) => first,
            (None, None) => {
                let why =
                    "its first frame is invalid, and there is no segment before it".to_owned();
                return Err(LogError::Damaged {
                    segment: segments[at].name(),
                    offset: offset as u64,
                    why,
                });
            }
        };
        self.usage.begin_segment();
        self.listed = (stamp.segment > 1).then(BTreeSet::new);
        while let Some((header, payload)) = frame::at(bytes, offset, stamp)
            && is_next(header.lsn, lsn)
        {
            let damaged = |why: &str| LogError::Damaged {
                segment: segments[at].name(),
                offset: offset as u64,
                why: why.to_owned(),
            };
            let base = offset + frame::HEADER_BYTES;
            self.frame(stamp.segment, base, payload).map_err(damaged)?;
            self.proven(&header);
            self.unproven.push_back((lsn, at, offset));
            offset += header.frame_bytes();
            lsn += 1;
        }
        let end = End { segment: at, offset, lsn };
        self.end = Some(end);
        self.judge(segments, at, bytes, offset, end)
    }

    fn proven(&mut self, header: &Header) {
        self.durable_upto = self.durable_upto.max(header.durable_upto);
        while self.unproven.front().is_some_and(|(lsn, ..)| *lsn <= self.durable_upto) {
            self.unproven.pop_front();
        }
    }

    /// Decides whether the missing frame at `end` means damage. Searches the rest of the segment
    /// for later frames:
    ///
    /// - If a later frame reports the missing frame as synced, the log is damaged.
    /// - If none does, the later frames were never synced. This method records their byte range,
    ///   and [`finish`](Self::finish) overwrites the range with zeros.
    fn judge(
        &mut self,
        segments: &[Arc<Segment>],
        at: usize,
        bytes: &[u8],
        from: usize,
        end: End,
    ) -> Result<(), LogError> {
        let stamp = Stamp { log_id: self.log_id, segment: segments[at].number };
        let mut remains: Option<Remains> = None;
        for (offset, header) in frame::search(bytes, from, stamp, end.lsn) {
            let damage = header.durable_upto >= end.lsn || mutant!(TornTailIsDamage);
            if damage && !mutant!(DamageIsTornTail) {
                // A later frame, at `offset`, proves the damage. The error reports `end` as the
                // damaged position in two cases:
                //
                // - The later frame is in the same segment as `end`.
                // - The next segment starts with a valid frame.
                //
                // In all other cases, the missing frame was the first frame of the next segment.
                let begins = at == end.segment + 1 && frame::at(bytes, from, stamp).is_some();
                let (segment, damaged_at) = if at == end.segment || begins {
                    (end.segment, end.offset)
                } else {
                    (end.segment + 1, segment::HEADER_BYTES)
                };
                return Err(LogError::Damaged {
                    segment: segments[segment].name(),
                    offset: damaged_at as u64,
                    why: format!(
                        "frame {} is invalid, but frame {} in segment {} says that it was synced",
                        end.lsn,
                        header.lsn,
                        segments[at].name()
                    ),
                });
            }
            let to = (offset + header.frame_bytes()).min(bytes.len());
            let whole = remains.get_or_insert(Remains { segment: at, from, to });
            whole.to = whole.to.max(to);
        }
        self.remains.extend(remains);
        Ok(())
    }

    fn frame(&mut self, segment: u32, base: usize, payload: &[u8]) -> Result<(), &'static str> {
        let mut reader = Reader::new(payload);
        let group = reader.group().ok_or("a frame without a group")?;
        let usage = &mut self.usage;
        loop {
            let start = reader.position();
            let Some(record) = reader.next()? else { return Ok(()) };
            if let Record::Floor(floor) = record {
                // The floor is the number of the oldest segment that is still needed. So in an
                // intact log, no older segment has live entries.
                if floor > usage.oldest_needed() {
                    return Err("a floor above entries that are live");
                }
                self.floor = self.floor.max(floor);
                // A segment starts with the state records of all groups, followed by a `Floor`
                // record. So `listed` is now complete. If a destroyed group is not in `listed`,
                // `forget` has removed the group.
                if let Some(listed) = self.listed.take() {
                    self.groups
                        .retain(|group, log| listed.contains(group) || !is_destroyed(&log.state()));
                }
                continue;
            }
            let log = self.groups.entry(group).or_default();
            match record {
                Record::Meta(meta) => log.meta = Bytes::copy_from_slice(meta),
                Record::Put(put) => {
                    let bytes = &payload[start..reader.position()];
                    let fits = |number: usize| {
                        u32::try_from(number).map_err(|_| "a record beyond 32 bits")
                    };
                    let place = RecordLocation {
                        segment,
                        offset: fits(base + start)?,
                        len: fits(bytes.len())?,
                        crc: crc32fast::hash(bytes),
                    };
                    log.put(put.slot, place, usage);
                }
                Record::TruncateFrom(slot) => log.truncate_from(slot, usage),
                Record::CutBelow(slot) => log.cut_below(slot, usage),
                Record::Reset { meta, kept } => log.reset(meta, kept, usage),
                Record::State { meta, first, reset } => {
                    if let Some(listed) = &mut self.listed {
                        listed.insert(group);
                    }
                    log.meta = Bytes::copy_from_slice(meta);
                    log.cut_below(first, usage);
                    log.first = first;
                    log.reset = reset;
                }
                Record::Floor(_) => {}
            }
        }
    }

    /// Removes the *torn tail* (an incomplete write at the end of the log), makes the rest of the
    /// log durable, and creates the state of the running log.
    fn finish(
        self,
        mut segments: Vec<Arc<Segment>>,
        options: &WalOptions,
    ) -> Result<State, LogError> {
        let io = |operation| move |error| LogError::from_io(operation, error);
        let end = self.end.ok_or(LogError::Misuse("a log without a segment"))?;
        let mut tail_bytes_cut = 0;
        for remains in &self.remains {
            let file = &segments[remains.segment].file;
            let zeros = vec![0; remains.to - remains.from];
            file.write_at(remains.from as u64, &zeros).map_err(io("removal of the torn tail"))?;
            file.sync().map_err(io("removal of the torn tail"))?;
            tail_bytes_cut += zeros.len() as u64;
        }
        if tail_bytes_cut > 0 {
            tracing::warn!(
                segment = segments[end.segment].name(),
                offset = end.offset,
                bytes = tail_bytes_cut,
                "removed an incomplete write at the end of the log: this is normal only after a \
                 power cut"
            );
        }
        let active = Arc::clone(&segments[end.segment]);
        if let Some((_, at, from)) = self.unproven.front().copied() {
            assert_eq!(at, end.segment, "only the last written segment can have unsynced frames");
            let mut bytes = vec![0; end.offset - from];
            active.file.read_at(from as u64, &mut bytes).map_err(io("read"))?;
            active.file.write_at(from as u64, &bytes).map_err(io("write"))?;
        }
        active.file.sync().map_err(io("sync"))?;
        let prepared = segments.split_off(end.segment + 1);
        Ok(State {
            groups: self.groups,
            usage: self.usage,
            segments: segments.into(),
            segment_bytes: options.segment_bytes,
            offset: end.offset as u64,
            next_lsn: end.lsn,
            durable_upto: end.lsn - 1,
            lacks_groups: self.listed.is_some(),
            floor: self.floor,
            floor_lsn: 0,
            prepared: prepared.into(),
            retired: VecDeque::new(),
            spares: Vec::new(),
            busy: false,
            awaits_next: false,
            unwritten: Vec::new(),
            lacks_next: false,
            is_low: false,
            scrub: Default::default(),
            stop: false,
            failure: None,
            stats: WalStats { tail_bytes_cut, ..WalStats::default() },
            late: Vec::new(),
        })
    }
}
