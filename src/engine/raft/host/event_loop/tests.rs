use std::thread;

use super::*;

fn taken<T>(queue: &CommandQueue<T>) -> Vec<T> {
    let mut commands = Vec::new();
    queue.take(&mut commands);
    commands
}

fn later() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

/// Waits as the shard's thread does, and fails if nothing ends the wait before its time.
fn wait_for_wakeup<T>(queue: &CommandQueue<T>) {
    let due = later();
    queue.wait(due);
    assert!(Instant::now() < due, "the wake-up was lost");
}

/// Waits until a thread sleeps in `wait`.
fn sleeps<T>(queue: &CommandQueue<T>) {
    while queue.lock().sleeps_until.is_none() {
        thread::yield_now();
    }
}

#[test]
fn commands_are_taken_all_at_once_and_in_order() {
    let queue = CommandQueue::new(3);
    assert!(taken(&queue).is_empty());
    for command in 1..=3 {
        assert_eq!(queue.try_put(command), Ok(Put::Queued));
    }
    assert_eq!(queue.try_put(4), Err(QueueError::Full));
    assert_eq!(taken(&queue), [1, 2, 3]);
    assert!(taken(&queue).is_empty());
}

#[test]
fn only_one_caller_may_run_a_sleeping_shard() {
    let queue = CommandQueue::new(9);
    thread::scope(|scope| {
        let sleeper = scope.spawn(|| wait_for_wakeup(&queue));
        sleeps(&queue);
        assert_eq!(queue.try_put(1), Ok(Put::ShardIdle));
        assert_eq!(queue.try_put(2), Ok(Put::Queued));
        assert_eq!(taken(&queue), [1, 2]);
        queue.release(Some(later()));
        assert!(!sleeper.is_finished());
        assert_eq!(queue.try_put(3), Ok(Put::ShardIdle));
        queue.wake();
        sleeper.join().unwrap();
        assert_eq!(taken(&queue), [3]);
    });
}

#[test]
fn the_thread_is_woken_for_work_that_a_caller_leaves() {
    let leave: [fn(&CommandQueue<u32>); 3] = [
        |queue| {
            assert_eq!(queue.try_put(2), Ok(Put::Queued));
            queue.release(Some(later() + Duration::from_secs(20)));
        },
        |queue| queue.release(Some(Instant::now())),
        |queue| queue.release(None),
    ];
    for leave in leave {
        let queue = CommandQueue::new(9);
        thread::scope(|scope| {
            let sleeper = scope.spawn(|| wait_for_wakeup(&queue));
            sleeps(&queue);
            assert_eq!(queue.try_put(1), Ok(Put::ShardIdle));
            assert_eq!(taken(&queue), [1]);
            leave(&queue);
            sleeper.join().unwrap();
        });
    }
}

#[test]
fn the_thread_checks_again_if_a_run_ended_while_it_was_awake() {
    let queue = CommandQueue::<u32>::new(9);
    queue.release(Some(later()));
    wait_for_wakeup(&queue);
    assert!(!queue.lock().wake_pending, "the next wait would not sleep");
}

#[test]
fn the_thread_does_not_sleep_with_commands_or_due_work() {
    let queue = CommandQueue::new(9);
    queue.wait(Instant::now());
    assert_eq!(queue.try_put(1), Ok(Put::Queued));
    wait_for_wakeup(&queue);
    assert_eq!(taken(&queue), [1]);
}

#[test]
fn put_waits_while_the_queue_is_full() {
    let queue = CommandQueue::new(1);
    assert_eq!(queue.put(0), Ok(Put::Queued));
    thread::scope(|scope| {
        let sender = scope.spawn(|| {
            for command in 1..100 {
                let _ = queue.put(command).unwrap();
            }
        });
        let mut all = Vec::new();
        while all.len() < 100 {
            all.extend(taken(&queue));
        }
        sender.join().unwrap();
        assert!(all.into_iter().eq(0..100));
    });
}

#[test]
fn a_closed_queue_drops_its_commands_and_rejects_new_ones() {
    let queue = CommandQueue::new(1);
    let command = Arc::new(());
    assert_eq!(queue.put(command.clone()), Ok(Put::Queued));
    thread::scope(|scope| {
        let blocked = scope.spawn(|| queue.put(Arc::new(())));
        while queue.lock().blocked == 0 {
            thread::yield_now();
        }
        queue.close();
        assert_eq!(blocked.join().unwrap(), Err(QueueError::Gone));
    });
    assert_eq!(Arc::strong_count(&command), 1);
    assert_eq!(queue.try_put(command), Err(QueueError::Gone));
}

#[test]
fn one_thread_at_a_time_runs_a_shard_inline() {
    let inline = InlineExecution::new(true, SLOW_RUN);
    let permit = inline.enter();
    assert!(permit.is_some() && inline.enter().is_none());
    drop(permit);
    assert!(inline.enter().is_some());
    assert!(InlineExecution::new(false, SLOW_RUN).enter().is_none());
}

#[test]
fn inline_execution_is_disabled_after_a_slow_run() {
    let inline = InlineExecution::new(true, SLOW_RUN);
    inline.note_run(SLOW_RUN);
    assert!(inline.enter().is_some());
    inline.note_run(SLOW_RUN + Duration::from_millis(1));
    assert!(inline.enter().is_none());
    inline.disabled_until_ms.store(0, Ordering::Relaxed);
    assert!(inline.enter().is_some());
}
