//! The API tests over real HTTPS, on the in-memory store.

use crate::common::{
    Api, apply, binary, call, cases, catalog, custom, forms, input, kinds, limits, operator, plugins, pods,
    reads,
};
use apiserver::store::memory::Memory;
use std::sync::Arc;

async fn memory() -> Api {
    Api::start(Arc::new(Memory::new()), &[]).await
}

/// Defines a separate test for each case.
macro_rules! cases {
    ($($file:ident::$name:ident),* $(,)?) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            $file::$name(memory().await).await;
        }
    )*};
}

cases! {
    apply::managers_share_an_object,
    apply::subresources_have_managers_of_their_own,
    binary::go_clients_speak_protobuf,
    cases::objects_live_and_die,
    cases::lists_come_in_pages,
    cases::permission_is_asked_for,
    cases::an_epoch_fences_writes,
    cases::other_leases_stay_as_they_are_written,
    cases::a_custom_resource_is_served_like_any_other,
    cases::a_watch_tells_every_change,
    cases::deletion_waits_for_finalizers,
    cases::a_workload_is_scaled_and_reports,
    catalog::every_kind_in_json,
    catalog::every_kind_in_protobuf,
    custom::an_established_definition_keeps_its_names,
    custom::a_status_has_its_own_subresource,
    custom::a_stricter_rule_holds_nothing_up,
    custom::objects_follow_the_storage_version,
    custom::a_definition_must_make_sense,
    custom::a_deleted_definition_leaves_no_metrics,
    custom::rules_of_custom_resources,
    custom::dear_rules_hold_nobody_up,
    custom::custom_resources_answer_as_in_kubernetes,
    forms::null_has_the_form_of_its_place,
    forms::empty_is_no_change,
    forms::what_is_not_set_has_its_default,
    forms::what_cannot_be_empty_is_missed,
    forms::amounts_and_bytes_are_written_as_kubernetes_does,
    forms::objects_begin_with_their_type,
    input::bad_bodies,
    input::bad_names,
    input::bad_queries,
    input::bad_paths_and_types,
    input::bad_subresources,
    input::unknown_and_duplicate_fields,
    input::duplicate_fields_of_patches_and_yaml,
    input::path_tricks,
    kinds::a_role_stays_bound,
    kinds::priorities_have_bounds,
    kinds::namespaces_refuse_pods,
    kinds::newer_events_are_complete,
    kinds::what_has_no_effect_says_so,
    limits::ranges_fill_gaps_and_hold,
    limits::many_at_once_never_overrun_a_quota,
    limits::quotas_refuse_in_kubernetes_words,
    limits::devices_count_towards_a_quota,
    plugins::a_new_ingress_gets_the_default_class,
    plugins::a_pod_gets_the_overhead_of_its_runtime_class,
    plugins::volumes_and_claims_are_protected,
    plugins::a_claim_grows_if_its_class_allows,
    operator::kube_rs_applies_and_meets_a_conflict,
    operator::a_kube_rs_controller_reconciles,
    operator::one_kube_rs_candidate_gets_a_lease,
    reads::component_statuses_are_computed,
    reads::events_are_selected_in_the_words_of_their_group,
    reads::large_objects_are_paged_and_rendered,
    pods::the_first_pod_waits_for_its_account,
    pods::a_pod_changes_by_its_subresources,
    pods::budgets_hold_evictions_back,
    pods::metadata_of_updates,
    pods::new_objects_have_a_status,
    pods::a_service_changes_its_type,
    pods::verbs_differ_by_kind,
    pods::doubtful_pods_are_warned_about,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_revisions() {
    input::expired_revisions(Arc::new(Memory::new()), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn established_means_everywhere() {
    let store = Arc::new(Memory::new());
    let other = Api::start(store.clone(), &[]).await;
    custom::established_means_everywhere(Api::start(store, &[]).await, other).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_stored_without_a_default() {
    forms::a_pod_stored_without_a_default(Arc::new(Memory::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_forms_in_the_store() {
    forms::other_forms_in_the_store(Arc::new(Memory::new())).await;
    custom::the_order_of_stored_fields_is_no_change(Arc::new(Memory::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readyz_fails_during_the_shutdown_delay() {
    let api = Api::start(Arc::new(Memory::new()), &["--shutdown-delay-duration=2s"]).await;
    // Each check opens a new connection, like a load balancer: a stopping server closes idle connections.
    let check = async |path: &str, expect: u16| {
        let (code, text) = call(&api.client("admin"), "GET", path, &[], "").await;
        assert_eq!(code, expect, "{path}: {text}");
    };
    check("/readyz?shutdown=404", 200).await;
    api.begin_stop();
    check("/readyz", 500).await;
    check("/readyz?shutdown=404", 404).await;
    check("/livez", 200).await;
    check("/api/v1/namespaces/default", 200).await;
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_new_external_ips() {
    let store = Arc::new(Memory::new());
    let strict = Api::start(store.clone(), &["--enable-admission-plugins=DenyServiceExternalIPs"]).await;
    plugins::no_new_external_ips(Api::start(store, &[]).await, strict).await;
}
