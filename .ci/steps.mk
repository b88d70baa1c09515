# The steps of CI after `make test`, for the Makefile to include. suites.py says which run side by side.
#
# They take the programs of `make build-tests`, so that none waits for Cargo's lock while another step compiles.

on_built = $(MAKE) BIN="$(built)"

ci_planted_bugs := SkipDigest,EarlyAck,EvictedBlockWritten,NobodyYields,ReadHoldEndsEarly,SwitchAtLastNode,FastPoolNotHeld,StaleRemovalObeyed
ci_pressure := test_3000_chats_through_serve test_stops_admit_no_held_session Containers Fields Reports test_a_reset \
	test_a_step_may_have_more test_slow_syncs_refuse test_serve_finishes test_the_record_and_doctor test_the_sender_is_killed \
	Accounting test_serve_writes Placement test_an_overload_is_reported test_items_of_format_1 test_other_gateways_finish

.PHONY: $(addprefix ci-,rust planted release python docs chart clients packages fine-tunes pressure upgrade hosts)

ci-rust:
	$(MAKE) --keep-going check-rust check-arm

ci-planted:
	$(MAKE) sim MUTANTS=$(ci_planted_bugs) UNOPTIMISED=1

ci-release:
	$(released_programs)

ci-python: check-python

ci-docs: test-docs

ci-chart: test-chart

ci-clients:
	$(on_built) test-clients PYTEST_ARGS='test_sdks.py test_jobs.py test_real_model.py::test_agents_sdk_with_granite[responses-typed]'

ci-packages:
	$(on_built) test-packages TESTS=test_an_install_can_be_repeated_and_serves

ci-fine-tunes:
	$(on_built) test-fine-tunes TESTS='test_a_restart_moves test_three_models test_after_a_load test_a_refusal_names Rollouts ModelSet'

ci-pressure:
	$(on_built) test-pressure TESTS='$(ci_pressure)'

ci-upgrade:
	$(on_built) test-upgrade

ci-hosts:
	$(on_built) test-hosts TESTS=test_a_short_stream_of_a_killed_node_resumes
