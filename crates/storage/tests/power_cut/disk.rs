//! A file system that keeps as little as POSIX allows.
//!
//! The sync of a file makes its bytes durable, but not its name. The sync of a directory makes the
//! names in it durable, but not its own name. Each other change of a directory can survive a power
//! cut or be lost, independently of all others. A rename is atomic.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use conclave_consensus::Random;

use super::trace::Call;

const SECTOR_BYTES: usize = 512;

/// What a crash does to the changes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// Only the process dies.
    Nothing,
    Everything,
    /// The changes of directories survive.
    Bytes,
    /// Half of the changes of directories survive. Files end anywhere, and have holes.
    Random,
}

/// The content of a directory tree. A directory has `None`.
#[derive(Default, PartialEq, Eq, Hash)]
pub(super) struct Image(pub(super) BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Image {
    pub(super) fn read(root: &Path) -> Self {
        let (mut image, mut directories) = (Self::default(), vec![root.to_owned()]);
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                image.0.insert(path.strip_prefix(root).unwrap().to_owned(), fs::read(&path).ok());
                directories.extend(path.is_dir().then_some(path));
            }
        }
        image
    }

    /// Writes the image into a new directory. If possible, the directory is in memory, where syncs
    /// take no time.
    pub(super) fn write(&self) -> tempfile::TempDir {
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        for (path, content) in &self.0 {
            match content {
                Some(bytes) => fs::write(root.path().join(path), bytes).unwrap(),
                None => fs::create_dir(root.path().join(path)).unwrap(),
            }
        }
        root
    }
}

/// An atomic change of a directory: it gives each name a node, or removes the name.
type Change = Vec<(OsString, Option<usize>)>;

/// A file or a directory.
#[derive(Clone, Default)]
struct Node {
    is_file: bool,
    bytes: Vec<u8>,
    changes: Vec<Change>,
    /// The number of durable bytes or changes.
    synced: usize,
}

#[derive(Clone)]
pub(super) struct Disk {
    /// The first node is the root.
    nodes: Vec<Node>,
    /// The node of each descriptor, and the path with which it was opened.
    open: BTreeMap<u32, (usize, PathBuf)>,
    /// The node that each thread syncs, and what will be durable afterwards.
    syncing: BTreeMap<u32, (usize, usize)>,
}

impl Disk {
    pub(super) fn new() -> Self {
        Self { nodes: vec![Node::default()], open: BTreeMap::new(), syncing: BTreeMap::new() }
    }

    /// Ends the process. Its changes stay visible, and its running syncs have no effect.
    pub(super) fn kill(&mut self) {
        self.open.clear();
        self.syncing.clear();
    }

    /// Applies a call. The sync of a path has no effect if `omits_sync` returns true.
    pub(super) fn apply(&mut self, call: &Call, omits_sync: impl FnOnce(&Path) -> bool) {
        match call {
            Call::Open { descriptor, path, creates, truncates } => {
                self.open.remove(descriptor);
                let Some(path) = path else { return };
                let found = self.find(path).or_else(|| creates.then(|| self.create(path, true)));
                // The trace can show that a thread opens a file just before its creation returns.
                let Some(node) = found else { return };
                if *truncates {
                    self.nodes[node] = Node { is_file: true, ..Node::default() };
                }
                self.open.insert(*descriptor, (node, path.clone()));
            }
            Call::CreateDirectory(path) => _ = self.create(path, false),
            Call::Append { descriptor, bytes } => {
                if let Some((node, _)) = self.open.get(descriptor) {
                    self.nodes[*node].bytes.extend(bytes);
                }
            }
            Call::Rename(from, to) => {
                assert_eq!(from.parent(), to.parent());
                self.change(&[(from, None), (to, self.find(from))]);
            }
            Call::Remove(path) => self.change(&[(path, None)]),
            Call::BeginSync { thread, descriptor } => {
                self.syncing.remove(thread);
                if let Some((node, _)) = self.open.get(descriptor).filter(|of| !omits_sync(&of.1)) {
                    let Node { bytes, changes, .. } = &self.nodes[*node];
                    self.syncing.insert(*thread, (*node, bytes.len().max(changes.len())));
                }
            }
            Call::EndSync { thread } => {
                if let Some((node, synced)) = self.syncing.remove(thread) {
                    self.nodes[node].synced = self.nodes[node].synced.max(synced);
                }
            }
            Call::Say(_) => {}
        }
    }

    fn find(&self, path: &Path) -> Option<usize> {
        path.iter().try_fold(0, |directory: usize, name| {
            self.nodes[directory].changes.iter().flatten().rfind(|entry| entry.0 == name)?.1
        })
    }

    fn create(&mut self, path: &Path, is_file: bool) -> usize {
        let node = self.nodes.len();
        self.nodes.push(Node { is_file, ..Node::default() });
        self.change(&[(path, Some(node))]);
        node
    }

    fn change(&mut self, entries: &[(&Path, Option<usize>)]) {
        let directory = self.find(entries[0].0.parent().unwrap()).unwrap();
        let change = entries.iter().map(|(path, node)| (path.file_name().unwrap().into(), *node));
        self.nodes[directory].changes.push(change.collect());
    }

    /// What the disk contains after a crash at this moment.
    pub(super) fn image(&self, loss: Loss, random: &mut Random) -> Image {
        let (mut image, mut directories) = (Image::default(), vec![(PathBuf::new(), 0)]);
        while let Some((path, directory)) = directories.pop() {
            let Node { changes, synced, .. } = &self.nodes[directory];
            let lucky = changes[*synced..].iter().filter(|_| match loss {
                Loss::Nothing | Loss::Bytes => true,
                Loss::Everything => false,
                Loss::Random => random.one_in(2),
            });
            let mut names = BTreeMap::new();
            names.extend(changes[..*synced].iter().chain(lucky).flatten().map(|of| (&of.0, of.1)));
            for (name, number) in names.into_iter().filter_map(|of| Some((of.0, of.1?))) {
                let node = &self.nodes[number];
                image.0.insert(path.join(name), node.is_file.then(|| node.content(loss, random)));
                directories.extend((!node.is_file).then(|| (path.join(name), number)));
            }
        }
        image
    }
}

impl Node {
    fn content(&self, loss: Loss, random: &mut Random) -> Vec<u8> {
        match loss {
            Loss::Nothing => self.bytes.clone(),
            Loss::Everything | Loss::Bytes => self.bytes[..self.synced].to_vec(),
            Loss::Random => {
                let end = self.synced + random.index(self.bytes.len() - self.synced + 1);
                let mut bytes = self.bytes[..end].to_vec();
                let sectors = bytes[self.synced..].chunks_mut(SECTOR_BYTES);
                sectors.filter(|_| random.one_in(2)).for_each(|sector| sector.fill(0));
                bytes
            }
        }
    }
}
