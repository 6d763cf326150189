//! Hashes passwords with bcrypt.
//!
//! bcrypt is slow on purpose: one password takes about 50 ms at the default cost. The hash function
//! runs on separate threads, of which a store gets one for every two CPU cores. So logins do not
//! slow down other requests. One spare thread serves the single logins of other stores.
//!
//! A request waits for a thread as long as its client does. After a restart, all clients log in at
//! once, and a time limit would refuse most of them. If a client gives up, its request leaves the
//! queue, and costs no hash.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use conclave_fair::{Account, Limit, Resource};
use conclave_runtime::{limiter::Limiter, limits::refuse, thread::cores};
use tokio::sync::Semaphore;
use tonic::Status;

/// The costs that bcrypt supports.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// The bcrypt cost to use if the configured cost is unsupported, as in etcd.
const COST_DEFAULT: u32 = 10;

/// Maximum length of a password in bytes. bcrypt ignores all later bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// Number of places in the queue of each store. If the queue is full, the member refuses further
/// requests.
const PLACES: usize = 8_192;
/// A request takes one place, and a further place for each multiple of this size.
const PLACE_BYTES: usize = 1 << 10;

/// Hashes passwords on a limited number of threads.
pub struct Passwords {
    cost: u32,
    limiter: Limiter,
    places: Semaphore,
    /// A dummy hash. If a user does not exist, [`verify`](Self::verify) checks the password against
    /// this hash, so that the check takes the usual time.
    decoy: Arc<OnceLock<String>>,
}

impl Passwords {
    pub(crate) fn new(cost: u32) -> Self {
        let is_supported = COSTS.contains(&cost);
        if !is_supported {
            tracing::warn!(
                cost,
                default = COST_DEFAULT,
                "--bcrypt-cost is out of range: using the default"
            );
        }
        Self {
            cost: if is_supported { cost } else { COST_DEFAULT },
            limiter: Limiter::new((cores() / 2).max(1)).with_spares(1),
            places: Semaphore::new(PLACES),
            decoy: Arc::default(),
        }
    }

    /// Creates a separate queue for another store. All queues share the threads.
    pub(crate) fn of_store(&self, account: &Account) -> Self {
        Self {
            cost: self.cost,
            limiter: self.limiter.of_store(account, Resource::Passwords),
            places: Semaphore::new(PLACES),
            decoy: Arc::clone(&self.decoy),
        }
    }

    /// Hashes a new password of `user`.
    ///
    /// # Errors
    /// Fails if the password has more than 72 bytes, or if too many other passwords wait for a
    /// thread.
    pub async fn hash(&self, user: &str, password: String) -> Result<Bytes, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            // The text of this error is the same as in etcd.
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let cost = self.cost;
        let hashed = self.run(user.len(), move || bcrypt::hash(password, cost)).await?;
        hashed.map(Bytes::from).map_err(|error| Status::internal(format!("bcrypt: {error}")))
    }

    /// Whether a password matches a hash. If `hash` is `None`, for example because the user does
    /// not exist, the result is `false`. The check still takes the usual time. So the duration does
    /// not reveal which users exist.
    ///
    /// # Errors
    /// Fails if too many other passwords wait for a thread.
    pub async fn verify(
        &self,
        user: &str,
        password: String,
        hash: Option<Bytes>,
    ) -> Result<bool, Status> {
        let (cost, decoy) = (self.cost, Arc::clone(&self.decoy));
        self.run(user.len() + password.len(), move || match hash {
            Some(hash) => std::str::from_utf8(&hash)
                .is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false)),
            None => {
                let decoy = decoy.get_or_init(|| bcrypt::hash("", cost).unwrap_or_default());
                let _ = bcrypt::verify(password, decoy);
                false
            }
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        request_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let places = u32::try_from(1 + request_bytes / PLACE_BYTES).unwrap_or(u32::MAX);
        let _places = self
            .places
            .try_acquire_many(places)
            .map_err(|_| refuse(self.limiter.account(), Limit::Logins))?;
        Ok(self.limiter.next().await.run(work).await?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::time::Duration;

    use conclave_api::errors::EtcdError;
    use conclave_fair::Budget;
    use futures::FutureExt as _;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_password_matches_only_its_own_hash() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("u", "secret".to_owned()).await.unwrap();
        assert_ne!(
            hash,
            passwords.hash("u", "secret".to_owned()).await.unwrap(),
            "hashes are salted"
        );
        let verify = async |password: &str, hash: &Bytes| {
            passwords.verify("u", password.to_owned(), Some(hash.clone())).await.unwrap()
        };
        assert!(verify("secret", &hash).await);
        assert!(!verify("Secret", &hash).await && !verify("", &hash).await);
        assert!(!verify("", &Bytes::new()).await && !verify("", &Bytes::from("\u{ff}")).await);
        assert!(!passwords.verify("u", String::new(), None).await.unwrap());
    }

    #[tokio::test]
    async fn hashes_of_etcd_are_accepted() {
        // These hashes are from Go's `golang.org/x/crypto/bcrypt`, which etcd uses.
        let hashes = [
            ("rootPass".to_owned(), "$2a$04$sv9/f4L83qRWPBkh4PWRR.xxu4NiT4L1ljGpWmxb7d6l6MMN9.Y1."),
            ("x".repeat(72), "$2a$04$2PyyZhLD6tuVpxMEzgtB.OboW54TiS.bcHsVZ4SEUfvJ9AGQLA/nG"),
        ];
        let passwords = Passwords::new(4);
        for (password, hash) in hashes {
            assert!(passwords.verify("u", password, Some(Bytes::from(hash))).await.unwrap());
        }
    }

    #[tokio::test]
    async fn a_password_that_is_too_long_for_bcrypt_is_refused() {
        let passwords = Passwords::new(4);
        let error = passwords.hash("u", "x".repeat(73)).await.unwrap_err();
        assert_eq!(error.message(), "bcrypt: password length exceeds 72 bytes");
        passwords.hash("u", "x".repeat(72)).await.unwrap();
    }

    #[testbed::test]
    async fn at_most_half_of_the_cores_hash_passwords() {
        let (passwords, running) = (Arc::new(Passwords::new(4)), Arc::new(AtomicUsize::new(0)));
        let limit = (cores() / 2).max(1);
        let all = (0..4 * limit).map(|_| {
            let running = running.clone();
            passwords.run(0, move || {
                let now = running.fetch_add(1, SeqCst) + 1;
                conclave_platform::thread::sleep(Duration::from_millis(5));
                running.fetch_sub(1, SeqCst);
                now
            })
        });
        let most = futures::future::try_join_all(all).await.unwrap().into_iter().max();
        assert_eq!(most, Some(limit));
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_waits_as_long_as_its_client_in_a_bounded_queue_of_its_store() {
        let node = Passwords { limiter: Limiter::new(1), ..Passwords::new(4) };
        let [busy, quiet] = [1, 2].map(|id| node.of_store(&Budget::default().account(id)));
        let hashes = Arc::new(AtomicUsize::new(0));
        let hash = || {
            let hashes = Arc::clone(&hashes);
            move || hashes.fetch_add(1, SeqCst)
        };
        let running = busy.limiter.next().await;
        let mut abandoned = Box::pin(busy.run((PLACES - 2) * PLACE_BYTES, hash()));
        let mut patient = Box::pin(busy.run(0, hash()));
        let mut other = Box::pin(quiet.run(0, hash()));
        for login in [&mut abandoned, &mut patient, &mut other] {
            assert!(timeout(Duration::from_secs(3_600), login).await.is_err());
        }
        let refused = busy.run(0, hash()).now_or_never().unwrap().unwrap_err();
        assert_eq!(refused.message(), EtcdError::TooManyRequests.text());
        drop((abandoned, running));
        let (patient, other) = tokio::join!(patient, other);
        assert_eq!((other.unwrap(), patient.unwrap()), (0, 1));
        assert_eq!(busy.places.available_permits(), PLACES);
    }

    #[test]
    fn an_unsupported_cost_means_the_default() {
        assert_eq!([3, 4, 31, 32].map(|cost| Passwords::new(cost).cost), [10, 4, 31, 10]);
    }
}
