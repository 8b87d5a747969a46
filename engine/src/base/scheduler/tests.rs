use core::cell::Cell;

use super::*;

thread_local! {
    static NOW_US: Cell<u64> = const { Cell::new(0) };
    static INPUT_AT_US: Cell<u64> = const { Cell::new(u64::MAX) };
}

const CLOCK: Clock = Clock { now: || Instant(NOW_US.get() * 1_000), has_input: || NOW_US.get() >= INPUT_AT_US.get() };

fn pass(micros: u64) {
    NOW_US.set(NOW_US.get() + micros);
}

/// Runs a job that never ends, with steps of a microsecond. Returns how many it took.
fn run(scheduler: &mut Scheduler, job: Job, backlog: Backlog) -> u64 {
    let Some(slice) = scheduler.try_enter(job, backlog) else { return 0 };
    let began = NOW_US.get();
    loop {
        pass(1);
        if !scheduler.budget().spend(1) {
            scheduler.leave(slice);
            return NOW_US.get() - began;
        }
    }
}

/// Begins a turn in which requests have taken `requests_us`.
fn timed_turn(requests_us: u64) -> Scheduler {
    let mut scheduler = Scheduler::default();
    scheduler.begin_turn((CLOCK.now)(), Limits::Time(CLOCK));
    pass(requests_us);
    scheduler.set_idle(requests_us == 0);
    scheduler
}

#[test]
fn endless_jobs_share_one_budget_in_rotation() {
    let mut scheduler = Scheduler::default();
    let turns = [(); 4].map(|()| {
        scheduler.begin_turn(Instant(0), Limits::Steps { foreground: 1, background: 5 });
        [Job::Expiry, Job::Freeing, Job::Scrub].map(|job| run(&mut scheduler, job, Backlog::NONE))
    });
    assert_eq!(turns, [[5, 0, 0], [0, 5, 0], [0, 0, 5], [5, 0, 0]]);
}

#[test]
fn an_idle_slice_ends_when_input_is_ready() {
    assert_eq!(run(&mut timed_turn(0), Job::Scrub, Backlog::NONE), 64, "the first check after the slice");
    INPUT_AT_US.set(NOW_US.get() + 20);
    assert_eq!(run(&mut timed_turn(0), Job::Scrub, Backlog::NONE), 32);
}

#[test]
fn beside_saturating_input_the_share_grows_with_the_backlog() {
    INPUT_AT_US.set(0);
    let backlogs = [Backlog::NONE, Backlog::of(1, 4), Backlog::of(9, 4)];
    assert_eq!(backlogs.map(|backlog| run(&mut timed_turn(200), Job::Freeing, backlog)), [32, 128, 208]);
}

#[test]
fn a_long_turn_leaves_the_background_less_but_never_nothing() {
    assert_eq!([250, 900].map(|taken| run(&mut timed_turn(taken), Job::Freeing, Backlog::FULL)), [160, 112]);
}

#[test]
fn a_brief_job_does_not_decide_the_share_of_a_later_one() {
    let mut scheduler = timed_turn(200);
    let brief = scheduler.try_enter(Job::Scrub, Backlog::NONE).unwrap();
    pass(10);
    scheduler.leave(brief);
    assert_eq!(run(&mut scheduler, Job::Checkpoint, Backlog::FULL), 192);
}

#[test]
fn foreground_work_between_two_jobs_does_not_use_up_the_background() {
    let mut scheduler = timed_turn(20);
    let brief = scheduler.try_enter(Job::Apply, Backlog::FULL).unwrap();
    pass(10);
    scheduler.leave(brief);
    pass(180);
    assert_eq!(run(&mut scheduler, Job::Checkpoint, Backlog::FULL), 192);
}

#[test]
fn only_a_job_that_was_told_to_stop_asks_for_another_turn() {
    let mut scheduler = timed_turn(0);
    let slow = scheduler.try_enter(Job::Sink, Backlog::NONE).unwrap();
    pass(100);
    scheduler.leave(slow);
    assert!(scheduler.is_background_spent() && !scheduler.is_behind());
    let mut scheduler = timed_turn(0);
    run(&mut scheduler, Job::Sink, Backlog::NONE);
    assert!(scheduler.is_behind());
}

#[test]
fn the_foreground_ends_in_time_and_leaves_the_background_its_share() {
    let mut scheduler = timed_turn(240);
    assert!(scheduler.budget().spend_unknown());
    pass(10);
    assert!(!scheduler.budget().spend_unknown());
    assert!(run(&mut scheduler, Job::Expiry, Backlog::NONE) > 0);
    assert!(scheduler.budget().is_spent());
}

#[test]
fn a_nested_job_is_not_charged_to_the_outer_one() {
    let mut scheduler = timed_turn(7);
    let outer = scheduler.enter(Job::Control);
    pass(2);
    let inner = scheduler.enter(Job::Cutover);
    pass(30);
    scheduler.leave(inner);
    scheduler.leave(outer);
    let times: Vec<_> = scheduler.times(Duration::from_micros(39)).map(|(job, time)| (job, time.as_micros())).collect();
    assert_eq!(times, [(Job::Control, 2), (Job::Cutover, 30), (Job::Requests, 7)]);
}
