//! Applies the outcomes that workers and operators report for open records.
//!
//! # Invariants
//! * An outcome identifies its delivery and the queue's last reset, so that a stale outcome cannot
//!   finish another delivery.
//! * An extension shortens a lease only at the worker's request, and only once. Otherwise, a
//!   delayed retry could undo a later extension, and two workers would hold the record.
//! * A dead letter is leased to one worker at a time and cannot be redriven meanwhile, so that no
//!   second worker receives it.
//! * Only a worker's success closes the circuit breaker. If a discarded record closed it, an outage
//!   would create dead letters.

use super::breaker::Breaker;
use super::command::{DeliveryId, Return, SettleRecords, Settled, Settlement};
use super::open_records::{OpenRecord, RecordState};
use super::{EXPIRED, Queue, QueueContext, retry_delay_ms};

impl Queue {
    /// Returns true if a worker still has a record from this delivery.
    pub(in crate::partition) fn has_lease(&self, id: &DeliveryId) -> bool {
        if id.epoch != self.state.epoch {
            // Deliveries of another epoch of the queue do not count.
            return false;
        }
        let Some((offset, record)) = self.open.range(id.offset, |_| true).next() else {
            return false;
        };
        if offset != id.offset {
            // The record is not open.
            return false;
        }
        record.is_leased() && record.delivery == id.delivery
    }

    /// Ends or extends leases. A repetition succeeds and changes nothing.
    ///
    /// A success counts until the record is delivered again, also after the end of the lease.
    pub(in crate::partition) fn settle(
        &mut self,
        settle: &SettleRecords,
        settlement: Settlement,
        cursor: u64,
        context: QueueContext,
    ) -> Settled {
        let mut settled = Settled::default();
        for (n, id) in settle.deliveries.iter().enumerate() {
            let now_ms = self.state.now_ms;
            let bit = 1u64 << n;
            if let Some(record) = self.open.get(id.offset) {
                if is_repetition(record, id, settlement) {
                    if record.is_leased() {
                        settled.leased |= bit;
                    }
                    continue;
                }
                if record.delivery != id.delivery {
                    // The command is for another delivery than the last one.
                    settled.lost |= bit;
                    continue;
                }
                if is_taken(record, settlement, now_ms) {
                    settled.lost |= bit;
                    continue;
                }
            }
            if id.epoch != self.state.epoch {
                // Deliveries of another epoch of the queue do not count.
                settled.lost |= bit;
                continue;
            }
            if id.offset >= cursor {
                // The queue has not delivered this record.
                settled.lost |= bit;
                continue;
            }
            // A record below the cursor that is not open is finished already.
            let Some(record) = self.take(id.offset) else { continue };
            if settlement == Settlement::DISCARD_EXPIRED && !record.is_dead {
                settled.expired += 1;
            }
            if let Some(record) = self.settle_one(n, record, settle, settlement, context) {
                if record.is_leased() {
                    settled.leased |= bit;
                }
                self.put(id.offset, record);
            }
        }
        settled
    }

    /// Applies a settlement to the record of the command's delivery `n`. Returns the changed
    /// record, or `None` if the record is finished.
    fn settle_one(
        &mut self,
        n: usize,
        mut record: OpenRecord,
        settle: &SettleRecords,
        settlement: Settlement,
        QueueContext { limit, log_time_ms, .. }: QueueContext,
    ) -> Option<OpenRecord> {
        let now_ms = self.state.now_ms;
        let text_bytes = self.size().text_bytes + record.kept_bytes();
        let text_left = limit.text_bytes.saturating_sub(text_bytes);
        match settlement {
            Settlement::Finish(_) | Settlement::Discard(_) => {
                self.on_finished(&record, settlement);
                if settlement == Settlement::DISCARD_EXPIRED && settle.keeps_expired {
                    return Some(record.into_dead_letter(EXPIRED, log_time_ms));
                }
                return None;
            }
            Settlement::Extend(lease_ms) if record.is_leased() => {
                record.due_ms = record.due_ms.max(now_ms.saturating_add(lease_ms));
            }
            Settlement::Release(lease_ms) if record.is_leased() => {
                record.due_ms = now_ms.saturating_add(lease_ms);
            }
            Settlement::SetLease(lease_ms) if record.is_leased() => {
                let due_ms = now_ms.saturating_add(lease_ms);
                if due_ms >= record.due_ms {
                    record.due_ms = due_ms;
                } else if !record.is_shortened {
                    record.due_ms = due_ms;
                    record.is_shortened = true;
                }
            }
            Settlement::Return(returned) if record.is_leased() => {
                if returned.repetition.is_some_and(|last| last != record.repetition) {
                    // After a later repetition of the call, the worker may get the record from
                    // another node.
                    return Some(record);
                }
                let offset = settle.deliveries[n].offset;
                if self.is_deleted(offset, &record) {
                    return None;
                }
                let is_unseen = returned.is_unseen && !record.is_redelivered();
                record.end_lease();
                record.is_unseen = is_unseen;
                record.is_suspect &= !returned.has_failed;
                let was_dead = record.is_dead;
                record.is_dead |= returned.is_rejected;
                if returned.has_failed || returned.has_reason {
                    let has_space = settle.error.len() as u64 <= text_left;
                    let error = if has_space { settle.error.as_str() } else { "" };
                    record.note_error(error, log_time_ms);
                }
                if self.is_failed_attempt(offset, &record, returned) {
                    record.fail(settle.failures_max);
                }
                let delay_ms = returned.delay_ms.unwrap_or(retry_delay_ms(offset, record.failures));
                // A new dead letter can be leased at once.
                let is_new_letter = record.is_dead && !was_dead;
                let keeps_place = settle.returns_first && delay_ms == 0;
                record.due_ms =
                    if is_new_letter || keeps_place { 0 } else { now_ms.saturating_add(delay_ms) };
                record.deliver_at_ms = returned.deliver_at_ms.max(0);
            }
            Settlement::LeaseDead(lease) if record.is_dead => {
                record.end_lease();
                record.call = lease.call;
                record.due_ms = now_ms.saturating_add(lease.lease_ms);
                record.delivery = record.delivery.saturating_add(1);
            }
            Settlement::Redrive(_) if record.state() != RecordState::Leased => {
                record.end_lease();
                // Outcomes of the last delivery do not count any more.
                record.delivery = record.delivery.saturating_add(1);
                record.is_dead = false;
                record.is_suspect = false;
                record.failures = 0;
                record.due_ms = now_ms;
            }
            Settlement::Keep(_) if record.content.is_none() => {
                if let Some(content) = settle.contents.get(n)
                    && content.record.len() as u64 <= self.free_bytes(limit)
                {
                    record.content = Some(Box::new(content.clone()));
                }
            }
            _ => {}
        }
        Some(record)
    }

    /// Tells the circuit breaker of a finished record. Only the success of a worker proves that the
    /// service works: an operator can drop a failed record, too.
    fn on_finished(&mut self, record: &OpenRecord, settlement: Settlement) {
        if matches!(settlement, Settlement::Discard(_)) {
            self.tell_breaker(Breaker::on_undelivered);
        } else if record.state() == RecordState::Leased {
            self.tell_breaker(Breaker::on_success);
        }
    }

    /// Tells the circuit breaker of a returned record. Returns true if the record has used an
    /// attempt.
    fn is_failed_attempt(&mut self, offset: u64, record: &OpenRecord, returned: Return) -> bool {
        if returned.repetition.is_some() {
            self.tell_breaker(Breaker::on_undelivered);
            return returned.has_failed;
        }
        returned.has_failed && self.is_attempt(offset, record)
    }
}

/// Returns true if an earlier attempt of the same command has changed the record. Only these
/// settlements need the check: they raise the delivery number, so a retry would count as lost.
fn is_repetition(record: &OpenRecord, id: &DeliveryId, settlement: Settlement) -> bool {
    match settlement {
        Settlement::Redrive(_) => record.was_redriven_after(id.delivery),
        Settlement::LeaseDead(lease) => {
            record.call == lease.call && record.delivery == id.delivery.saturating_add(1)
        }
        _ => false,
    }
}

/// Returns true if a settlement must not take a dead letter. Only one worker gets a dead letter,
/// and an operator cannot redrive the dead letter while that worker has it.
fn is_taken(record: &OpenRecord, settlement: Settlement, now_ms: u64) -> bool {
    match settlement {
        Settlement::LeaseDead(_) => record.is_busy_letter(now_ms),
        Settlement::Redrive(_) => {
            record.state() == RecordState::LeasedDeadLetter && record.due_ms > now_ms
        }
        _ => false,
    }
}
