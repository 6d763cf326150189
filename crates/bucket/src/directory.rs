//! Keeps objects as files that only their owner can read.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use bytes::Bytes;
use conclave_archive::{Bucket, BucketError, Listed, Time};
use conclave_platform::{clock, thread};
use tempfile::NamedTempFile;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The folder for files that are being written.
const STAGING: &str = ".staging";
/// A file in [`STAGING`] of this age is left from a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);
/// Further calls wait for a thread.
const THREADS_MAX: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) struct Directory {
    root: Arc<Path>,
    threads: Arc<Semaphore>,
}

impl Directory {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root: root.into(), threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// Calls `work` with the root and the path of `name`. A network file system can hang for ever.
    /// So the work gets its own thread, for which neither clients nor a shutdown wait.
    async fn at<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Path, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BucketError> {
        if !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(BucketError::new(format!("{name:?} is not the name of an object")));
        }
        let (root, path) = (Arc::clone(&self.root), self.root.join(name));
        let run = async {
            let turn = Arc::clone(&self.threads).acquire_owned().await;
            let (done, result) = oneshot::channel();
            let run = move || drop((done.send(work(&root, &path)), turn));
            thread::spawn("archive-file", run)?;
            result.await.map_err(io::Error::other)?
        };
        let result = timeout(TIMEOUT, run).await.unwrap_or_else(|late| Err(late.into()));
        result.map_err(|error| BucketError::new(format!("{}: {error}", self.root.display())))
    }
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// The contents of a folder. Other members can remove files meanwhile.
fn contents(folder: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let mut found = Vec::new();
    for entry in if_present(fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().into_string().ok().filter(|name| name != STAGING);
        found.extend(name.zip(if_present(entry.metadata())?));
    }
    // A bucket lists by name. The order of a directory differs between file systems.
    found.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    Ok(found)
}

/// Creates a folder and its parents durably.
fn make_folder(folder: &Path) -> io::Result<()> {
    let Some(parent) = folder.parent().filter(|_| !folder.is_dir()) else { return Ok(()) };
    make_folder(parent)?;
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

fn create(root: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let (staging, folder) = (root.join(STAGING), path.parent().unwrap_or(root));
    make_folder(&staging)?;
    for (name, file) in contents(&staging)? {
        if clock::since(file.modified()?).is_some_and(|age| age > ABANDONED_AFTER) {
            let _ = fs::remove_file(staging.join(name));
        }
    }
    // The file has the mode 0600. The library's errors would name it, but its name is random.
    let file = NamedTempFile::new_in(staging).map_err(|error| error.kind())?;
    file.as_file().write_all(bytes)?;
    clock::date_file(file.path())?;
    file.as_file().sync_all()?;
    make_folder(folder)?;
    match file.persist_noclobber(path) {
        Err(failed) if failed.error.kind() != ErrorKind::AlreadyExists => Err(failed.error),
        _ => File::open(folder)?.sync_all(),
    }
}

fn list(root: &Path, prefix: &str) -> io::Result<Vec<Listed>> {
    let (mut found, mut folders) = (Vec::new(), vec![prefix.to_owned()]);
    while let Some(folder) = folders.pop() {
        // The folders of an archive have only letters and digits. Others, such as `lost+found` or
        // `.snapshot`, are often closed to Conclave's user.
        let is_foreign =
            folder[prefix.len()..].contains(|c: char| !c.is_alphanumeric() && c != '/');
        let files = match contents(&root.join(&folder)) {
            Err(_) if is_foreign => continue,
            files => files?,
        };
        for (name, file) in files {
            if file.is_dir() {
                folders.push(format!("{folder}{name}/"));
            } else {
                let mut listed = Listed::new(format!("{folder}{name}"), file.len());
                let since = file.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
                listed.created = Some(Time(0) + since);
                found.push(listed);
            }
        }
    }
    Ok(found)
}

/// As in a bucket, a folder ends with its last object.
fn delete(root: &Path, path: &Path) -> io::Result<()> {
    if_present(fs::remove_file(path))?;
    let mut folders = path.ancestors().skip(1);
    let kept = folders.find(|folder| *folder == root || fs::remove_dir(folder).is_err());
    if_present(File::open(kept.unwrap_or(root)))?.map_or(Ok(()), |folder| folder.sync_all())
}

#[async_trait]
impl Bucket for Directory {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        self.at(name, move |root, path| match create(root, path, &bytes) {
            // A deletion has just removed the empty folder.
            Err(error) if error.kind() == ErrorKind::NotFound => create(root, path, &bytes),
            other => other,
        })
        .await
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        self.at(name, |_, path| if_present(fs::read(path).map(Bytes::from))).await
    }

    async fn exists(&self, name: &str) -> Result<bool, BucketError> {
        self.at(name, |_, path| path.try_exists()).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        let owned = prefix.to_owned();
        self.at(prefix, move |root, _| list(root, &owned)).await
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        let found = self.at(prefix, |_, path| contents(path)).await?;
        Ok(found.into_iter().filter(|(_, file)| file.is_dir()).map(|(name, _)| name).collect())
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.at(name, delete).await
    }
}
