//! The storage driver alone, over the simulated file system.

use millrace_scheduler::tier::Medium;
use millrace_sim::{storage_crashes, storage_losses, storage_shares};

fn survives_crashes(medium: Medium, drives: usize) {
    // Even seeds have direct I/O.
    for seed in 1..=2 {
        let reached = storage_crashes::run(medium, drives, seed);
        println!("{reached:?}");
        assert!(reached.operations >= 150 && reached.surviving_blocks >= 1_000, "{reached:?}");
        assert!(reached.marks >= 10, "{reached:?}");
        // Shared storage without direct I/O syncs every file.
        assert!(reached.torn_files >= 10 || medium == Medium::Shared && seed == 1, "{reached:?}");
    }
}

#[test]
fn a_disk_survives_a_crash_at_every_operation() {
    survives_crashes(Medium::Disk, 1);
}

#[test]
fn two_drives_survive_a_crash_at_every_operation() {
    survives_crashes(Medium::Disk, 2);
}

#[test]
fn shared_storage_survives_a_crash_at_every_operation() {
    survives_crashes(Medium::Shared, 1);
}

#[test]
fn a_damaged_run_is_named_and_can_be_replaced_or_deleted() {
    storage_losses::damaged_run_of_a_disk();
}

#[test]
fn a_listing_survives_damaged_files() {
    storage_losses::damaged_files_in_a_listing();
}

#[test]
fn a_failing_disk_costs_no_file() {
    storage_losses::failing_disk();
}

#[test]
fn shared_storage_looks_past_a_damaged_file_and_replaces_it() {
    storage_losses::damaged_files_on_shared_storage();
}

#[test]
fn a_sweep_keeps_a_branch_whose_parent_is_inside_a_run() {
    storage_losses::branch_inside_a_shared_run();
}

#[test]
fn a_common_start_is_found_after_the_first_run_with_it_is_deleted() {
    storage_losses::common_start_of_shared_runs();
}

#[test]
fn a_turn_does_not_wait_for_the_write_of_its_cached_history() {
    for seed in 0..10 {
        storage_losses::probe_beside_writes(seed);
    }
}

#[test]
fn a_lost_drive_leaves_the_other_serving_and_is_used_again() {
    storage_losses::lost_drive();
}

#[test]
fn writes_move_to_another_drive_in_their_order() {
    storage_losses::drive_lost_amid_writes();
}

#[test]
fn a_slow_write_reports_progress() {
    storage_losses::slow_write();
}

#[test]
fn jobs_on_one_file_keep_their_order() {
    for seed in 0..100 {
        storage_losses::concurrent_jobs(seed);
    }
}

#[test]
fn adjacent_lost_files_cost_only_their_own_blocks() {
    storage_shares::adjacent_lost_files();
}

#[test]
fn a_lost_mount_is_noticed_and_left_alone() {
    storage_shares::lost_mount();
}

#[test]
fn an_eviction_is_repeated_if_the_mount_was_away() {
    storage_shares::mount_lost_amid_an_eviction();
}

#[test]
fn an_operation_that_the_file_system_lacks_is_named_or_done_without() {
    storage_shares::lacking_operations();
}

#[test]
fn a_wrong_clock_costs_no_other_writer_a_file() {
    storage_shares::wrong_clock();
}

#[test]
fn a_load_opens_each_file_once() {
    for seed in 0..4 {
        storage_shares::opens_of_a_load(seed);
    }
}

#[test]
fn a_load_follows_files_that_are_replaced() {
    storage_shares::files_replaced_amid_a_load();
}
