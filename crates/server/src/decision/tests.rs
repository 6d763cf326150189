//! Lists what each kind of call gets in each situation.

use conclave_backend::fitness::Grades;
use conclave_services::methods::METHODS;
use expect_test::expect;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(7);
const NAMED: u64 = 16;

const FIT: Own = Own {
    grade: Grade::Fit,
    standing: Standing::CURRENT,
    is_learner: false,
    has_leader: false,
    lacks_role: false,
    is_below_floor: false,
    knows_floor: true,
    knows_token: true,
    has_passed_barrier: false,
};
const CUT_OFF: Own = Own { grade: Grade::CutOff, ..FIT };

/// The member's replica, and the grade of the two other ones.
#[derive(Clone, Copy)]
struct Situation {
    own: Option<Own>,
    others: Grade,
    are_others_down: bool,
    awaits: Option<Refusal>,
}

fn with(own: Own, others: Grade) -> Situation {
    Situation { own: Some(own), others, are_others_down: false, awaits: None }
}

fn call(method: &str, sender: Sender) -> Call {
    let method = METHODS.iter().find(|it| it.path.ends_with(method)).unwrap();
    Call::new(method, &HeaderMap::new(), sender)
}

/// The first step, and the refusal that follows it within a minute.
fn course(call: Call, is_weak: bool, situation: Situation) -> String {
    let grades = Grades { node: situation.others, ..Grades::default() };
    let verdicts = Verdicts {
        others: [(1, grades.clone()), (2, grades)].into(),
        down: if situation.are_others_down { [1, 2].into() } else { [].into() },
        ..Verdicts::default()
    };
    let view = View {
        store: NAMED,
        awaits: situation.awaits,
        own: situation.own,
        others: &[1, 2],
        verdicts: &verdicts,
        is_new: situation.own.is_some_and(|own| own.standing.stage < Stage::Current),
        is_weak: &|| is_weak,
        failed_for: None,
        request_timeout: TIMEOUT,
    };
    let name = |step| match step {
        Step::Refuse(refusal) => format!("{refusal:?}"),
        Step::Forward(_) => "forward".to_owned(),
        step => format!("{step:?}").to_lowercase(),
    };
    let at = |seconds| decide(&call, &view, Duration::from_secs(seconds));
    match (1..60).find(|seconds| at(*seconds) != at(0)) {
        Some(seconds) => format!("{}, {} at {seconds} s", name(at(0)), name(at(seconds))),
        None => name(at(0)),
    }
}

/// A name, a method, whether the call is a weak read, and what else is special about it.
type Kind<'a> = (&'a str, &'a str, bool, &'a dyn Fn(Call) -> Call);

/// A line for each kind of call, with the course for a Go client and for another one.
fn table(situation: Situation) -> String {
    let open = |call| Call { has_begun: true, is_idle: true, ..call };
    let with_leader = |call| Call { requires_leader: true, ..call };
    let kinds: [Kind<'_>; 10] = [
        ("write", "/Put", false, &|call| call),
        ("read", "/Range", false, &|call| call),
        ("weak read", "/Range", true, &|call| call),
        ("new watch", "pb.Watch/Watch", false, &|call| call),
        ("open watch", "pb.Watch/Watch", false, &open),
        ("renewal", "/LeaseKeepAlive", false, &|call| call),
        ("waiter", "/Lock", false, &open),
        ("snapshot", "/Snapshot", false, &|call| call),
        ("hasleader", "/Range", false, &with_leader),
        ("open hasleader", "pb.Watch/Watch", false, &|call| open(with_leader(call))),
    ];
    let line = |(name, method, is_weak, change): Kind<'_>| {
        let [go, other] = [Sender::Go, Sender::Other]
            .map(|sender| course(change(call(method, sender)), is_weak, situation));
        format!("{name:16}{go:26}{other}\n")
    };
    kinds.map(line).concat()
}

#[test]
fn a_fit_replica_serves_each_call_of_its_member() {
    for method in &METHODS {
        let call = Call::new(method, &HeaderMap::new(), Sender::Other);
        assert_eq!(course(call, true, with(FIT, Grade::CutOff)), "serve", "{}", method.path);
    }
}

#[test]
fn an_unfit_replica_leaves_its_calls_to_a_better_one() {
    expect![[r#"
        write           forward                   forward
        read            forward                   forward
        weak read       forward                   forward
        new watch       forward                   forward
        open watch      forward                   forward
        renewal         forward                   forward
        waiter          forward                   forward
        snapshot        serve                     serve
        hasleader       forward                   forward
        open hasleader  forward                   forward
    "#]]
    .assert_eq(&table(with(Own { grade: Grade::Stuck, ..FIT }, Grade::Fit)));
}

#[test]
fn a_member_that_is_cut_off_sends_only_go_clients_away() {
    expect![[r#"
        write           CutOff                    wait, Timeout at 7 s
        read            CutOff                    wait, Timeout at 7 s
        weak read       serve                     serve
        new watch       CutOff                    serve
        open watch      CutOff                    serve
        renewal         CutOff                    wait, Timeout at 7 s
        waiter          wait, CutOff at 7 s       wait
        snapshot        serve                     serve
        hasleader       NoLeader                  NoLeader
        open hasleader  serve, NoLeader at 2 s    serve, NoLeader at 2 s
    "#]]
    .assert_eq(&table(with(CUT_OFF, Grade::CutOff)));
}

#[test]
fn a_member_with_a_leader_behind_bad_links_never_says_no_leader() {
    expect![[r#"
        write           CutOff                    wait, Timeout at 7 s
        read            CutOff                    wait, Timeout at 7 s
        weak read       serve                     serve
        new watch       CutOff                    serve
        open watch      CutOff                    serve
        renewal         CutOff                    wait, Timeout at 7 s
        waiter          wait, CutOff at 7 s       wait
        snapshot        serve                     serve
        hasleader       CutOff                    wait, Timeout at 7 s
        open hasleader  CutOff                    serve
    "#]]
    .assert_eq(&table(with(Own { has_leader: true, ..CUT_OFF }, Grade::CutOff)));
}

#[test]
fn a_member_without_its_catalog_holds_calls_back() {
    let situation = Situation { awaits: Some(Refusal::NoCatalog), ..with(FIT, Grade::Fit) };
    let [go, member, other] = [Sender::Go, Sender::Member, Sender::Other]
        .map(|sender| course(Call::of_any_method(sender), false, situation));
    assert_eq!([go, member], ["wait, NoCatalog at 2 s"; 2]);
    assert_eq!(other, "wait, NoCatalog at 7 s");
}

#[test]
fn a_member_that_knows_that_no_quorum_exists_acts_like_etcd() {
    expect![[r#"
        write           wait, Timeout at 7 s      wait, Timeout at 7 s
        read            wait, Timeout at 7 s      wait, Timeout at 7 s
        weak read       serve                     serve
        new watch       serve                     serve
        open watch      serve                     serve
        renewal         wait, Timeout at 7 s      wait, Timeout at 7 s
        waiter          wait                      wait
        snapshot        serve                     serve
        hasleader       NoLeader                  NoLeader
        open hasleader  serve, NoLeader at 2 s    serve, NoLeader at 2 s
    "#]]
    .assert_eq(&table(Situation { are_others_down: true, ..with(CUT_OFF, Grade::CutOff) }));
}

#[test]
fn a_member_without_a_replica_and_without_peers_keeps_trying() {
    expect![[r#"
        write           CutOff                    forward
        read            CutOff                    forward
        weak read       CutOff                    forward
        new watch       CutOff                    forward
        open watch      CutOff                    forward
        renewal         CutOff                    forward
        waiter          wait, CutOff at 7 s       forward
        snapshot        CutOff                    forward
        hasleader       NoLeader                  NoLeader
        open hasleader  wait, NoLeader at 2 s     forward, NoLeader at 2 s
    "#]]
    .assert_eq(&table(Situation { own: None, ..with(CUT_OFF, Grade::CutOff) }));
}

#[test]
fn a_replica_that_starts_holds_calls_back() {
    let standing = Standing { stage: Stage::Replayed, ..Standing::CURRENT };
    expect![[r#"
        write           wait, Starting at 2 s     wait, Starting at 7 s
        read            wait, Starting at 2 s     wait, Starting at 7 s
        weak read       wait, Starting at 2 s     wait, Starting at 7 s
        new watch       wait, Starting at 2 s     wait, Starting at 7 s
        open watch      wait, Starting at 7 s     wait
        renewal         wait, Starting at 2 s     wait, Starting at 7 s
        waiter          wait                      wait
        snapshot        serve                     serve
        hasleader       wait, Starting at 2 s     wait, Starting at 7 s
        open hasleader  wait, Starting at 7 s     wait
    "#]]
    .assert_eq(&table(with(Own { standing, ..FIT }, Grade::Fit)));
}

#[test]
fn a_weak_read_waits_rather_than_go_back() {
    let read = call("/Range", Sender::Other);
    for own in [Own { is_below_floor: true, ..FIT }, Own { knows_floor: false, ..FIT }] {
        assert_eq!(course(read, true, with(own, Grade::Fit)), "wait, Starting at 7 s");
        assert_eq!(course(read, false, with(own, Grade::Fit)), "serve");
        let passed = Own { has_passed_barrier: true, ..own };
        assert_eq!(course(read, true, with(passed, Grade::Fit)), "serve");
    }
}
