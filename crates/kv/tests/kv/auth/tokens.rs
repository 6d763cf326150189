//! Checks that tokens reach the observers of every member. Also checks that a user's tokens become
//! invalid in three cases: the user gets a new password, the user is deleted, or authentication is
//! disabled.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError::{self, AuthFailed, AuthNotEnabled, AuthOldRevision},
    etcdserverpb::AuthUserDeleteRequest,
};
use conclave_kv::{
    auth::{AddUser, Change, IssueToken, TokenObserver},
    command,
};

use super::{DISABLE, ENABLE, add_user, change_password, outcome, store_for_ann};
use crate::harness::Replica;

#[derive(Debug, Default)]
struct Witness(Mutex<Vec<String>>);

impl TokenObserver for Witness {
    fn issued(&self, tokens: &[IssueToken]) {
        self.0.lock().unwrap().extend(tokens.iter().map(|token| token.user.clone()));
    }
}

fn issue(store: &mut Replica, user: &str, auth_revision: u64) -> Result<(), EtcdError> {
    let token = IssueToken {
        user: user.to_owned(),
        digest: Bytes::from("digest"),
        auth_revision,
        issued_unix_seconds: 7,
    };
    outcome(store.command(command::change_auth(Change::IssueToken(token))))
}

#[test]
fn a_token_is_issued_for_the_password_that_was_checked() {
    let mut store = store_for_ann(&[]);
    let witness = Arc::new(Witness::default());
    let observer: Arc<dyn TokenObserver> = witness.clone();
    store.reader.observe_tokens(&observer);
    let (name, password_hash) = ("certified".to_owned(), Bytes::new());
    store.change(Change::AddUser(AddUser { name, password_hash, no_password: true })).unwrap();
    let checked = store.reader.stored_password("ann").unwrap().auth_revision;
    store.change(add_user("bob")).unwrap();
    assert_eq!(issue(&mut store, "ann", checked), Ok(()), "another user does not matter");
    assert_eq!(issue(&mut store, "nobody", checked), Err(AuthFailed));
    assert_eq!(issue(&mut store, "certified", checked), Err(AuthFailed));
    store.change(change_password("ann")).unwrap();
    assert_eq!(issue(&mut store, "ann", checked), Err(AuthOldRevision));
    let checked = store.reader.stored_password("ann").unwrap().auth_revision;
    assert_eq!(issue(&mut store, "ann", checked), Ok(()));
    store.change(DISABLE).unwrap();
    assert_eq!(issue(&mut store, "ann", checked), Err(AuthNotEnabled));
    store.change(ENABLE).unwrap();
    assert_eq!(issue(&mut store, "ann", checked), Err(AuthOldRevision));
    assert_eq!(*witness.0.lock().unwrap(), ["ann", "ann"]);
}

#[test]
fn a_token_ends_with_its_password_its_user_and_authentication() {
    let mut store = store_for_ann(&[]);
    let now = |store: &Replica| store.reader.auth_status().revision;
    let identifies = |store: &Replica, user, issued_at| {
        let caller = store.reader.identify(user, issued_at);
        assert!(caller.as_ref().is_none_or(|caller| *caller == store.caller(user)));
        caller.is_some()
    };
    let first = now(&store);
    assert!(identifies(&store, "ann", first) && !identifies(&store, "nobody", first));
    store.change(change_password("ann")).unwrap();
    assert!(!identifies(&store, "ann", first) && identifies(&store, "root", first));
    let second = now(&store);
    assert!(identifies(&store, "ann", second));
    let name = "ann".to_owned();
    store.change(Change::DeleteUser(AuthUserDeleteRequest { name })).unwrap();
    assert!(!identifies(&store, "ann", second));
    // A new user with the same name is a different user.
    store.change(add_user("ann")).unwrap();
    assert!(!identifies(&store, "ann", second) && identifies(&store, "ann", now(&store)));
    store.change(DISABLE).unwrap();
    store.change(ENABLE).unwrap();
    assert!(!identifies(&store, "root", first) && identifies(&store, "root", now(&store)));
}
