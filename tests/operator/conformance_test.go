// The conformance tests that Kubernetes 1.36 and 1.37 added and that need no node. They are written from the descriptions in
// docs/KubeConformance-1.37.md of cncf/k8s-conformance, and each subtest has the title that the test has there.

package main

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	admissionv1 "k8s.io/api/admissionregistration/v1"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

// TestConformanceOperations runs the tests that ask for discovery and for all verbs of one kind in v1.
func TestConformanceOperations(t *testing.T) {
	config, clients := connect(t)
	known := samples(t)
	anchor, _, err := selfSigned("another")
	must(t, err)
	for _, test := range []struct {
		title, group, kind, resource string
		spec                         string // A change to the sample's spec, unless that is immutable.
		condition                    string // A condition for the status subresource, if there is one.
	}{
		{"MutatingAdmissionPolicy API", "admissionregistration.k8s.io", "MutatingAdmissionPolicy",
			"mutatingadmissionpolicies", `{"failurePolicy": "Ignore"}`, ""},
		{"MutatingAdmissionPolicyBinding API", "admissionregistration.k8s.io", "MutatingAdmissionPolicyBinding",
			"mutatingadmissionpolicybindings", `{"policyName": "another"}`, ""},
		{"CRUD operations for storageversionmigrations", "storagemigration.k8s.io", "StorageVersionMigration",
			"storageversionmigrations", `{}`, "Failed"},
		{"PodCertificateRequest API operations", "certificates.k8s.io", "PodCertificateRequest",
			"podcertificaterequests", `{}`, "Denied"},
		{"CRUD operations for clustertrustbundles", "certificates.k8s.io", "ClusterTrustBundle",
			"clustertrustbundles", fmt.Sprintf(`{"trustBundle": %q}`, anchor), ""},
		{"CRUD operations for devicetaintrules", "resource.k8s.io", "DeviceTaintRule",
			"devicetaintrules", `{"taint": {"effect": "NoSchedule"}}`, "EvictionInProgress"},
	} {
		t.Run(test.title, func(t *testing.T) {
			kind := schema.GroupVersionKind{Group: test.group, Version: "v1", Kind: test.kind}
			sample := known[kind]
			if discover(t, config, kind, test.resource, "create get list watch update patch delete deletecollection").Namespaced {
				sample.SetNamespace("default")
			}
			if test.condition != "" {
				discover(t, config, kind, test.resource+"/status", "get update patch")
			}
			for format, users := range clients {
				t.Run(format, func(t *testing.T) { operate(t, users, sample, test.spec, test.condition) })
			}
		})
	}
}

// discover follows the three discovery documents to a resource, and expects it to have the verbs.
func discover(t *testing.T, config *rest.Config, kind schema.GroupVersionKind, name, verbs string) metav1.APIResource {
	server, version := discovery.NewDiscoveryClientForConfigOrDie(config), kind.GroupVersion().String()
	hasVersion := func(group metav1.APIGroup) bool {
		return slices.Contains(group.Versions, metav1.GroupVersionForDiscovery{GroupVersion: version, Version: kind.Version})
	}
	groups, err := server.ServerGroups()
	must(t, err)
	var group metav1.APIGroup
	must(t, server.RESTClient().Get().AbsPath("/apis", kind.Group).Do(t.Context()).Into(&group))
	if !slices.ContainsFunc(groups.Groups, hasVersion) || !hasVersion(group) {
		t.Errorf("%s is not in both of:\n%v\n%v", version, groups, group)
	}
	list, err := server.ServerResourcesForGroupVersion(version)
	must(t, err)
	at := slices.IndexFunc(list.APIResources, func(one metav1.APIResource) bool { return one.Name == name && one.Kind == kind.Kind })
	if at < 0 {
		t.Fatalf("%s is not in %v", name, list)
	}
	for verb := range strings.FieldsSeq(verbs) {
		if !slices.Contains(list.APIResources[at].Verbs, verb) {
			t.Errorf("%s lacks the verb %s", name, verb)
		}
	}
	return list.APIResources[at]
}

// operate takes copies of the sample through all verbs, and expects a watch to report each write.
func operate(t *testing.T, users client.WithWatch, sample client.Object, spec, condition string) {
	ctx, kind := t.Context(), sample.GetObjectKind().GroupVersionKind()
	namespace, chosen := client.InNamespace(sample.GetNamespace()), client.MatchingLabels{"chosen": "yes"}
	list := func(want ...string) client.ObjectList {
		t.Helper()
		all, names := blank(t, kind.GroupVersion().WithKind(kind.Kind+"List")).(client.ObjectList), []string{}
		must(t, users.List(ctx, all, namespace, chosen))
		must(t, meta.EachListItem(all, func(one runtime.Object) error {
			names = append(names, one.(client.Object).GetName())
			return nil
		}))
		if !slices.Equal(names, want) {
			t.Errorf("the list has %v, not %v", names, want)
		}
		return all
	}
	empty := list()
	since := &client.ListOptions{Raw: &metav1.ListOptions{ResourceVersion: empty.GetResourceVersion()}}
	watcher, err := users.Watch(ctx, empty, since, namespace, chosen)
	must(t, err)
	defer watcher.Stop()
	seen := func(change watch.EventType, want client.Object) {
		t.Helper()
		select {
		case event := <-watcher.ResultChan():
			found, _ := event.Object.(client.Object)
			if event.Type != change || found.GetUID() != want.GetUID() || change != watch.Deleted && !contains(t, found, want) {
				t.Fatalf("the watch reports %s %v\nnot %s %v", event.Type, event.Object, change, want)
			}
		case <-time.After(20 * time.Second):
			t.Fatalf("the watch does not report %s %s", change, want.GetName())
		}
	}
	// written expects the fields in the answer to a write, in a later read, and in the watch.
	written := func(change watch.EventType, answer client.Object, fields string) {
		t.Helper()
		want, found := with(t, blank(t, kind).(client.Object), fields), blank(t, kind).(client.Object)
		must(t, users.Get(ctx, client.ObjectKeyFromObject(answer), found))
		answer.GetObjectKind().SetGroupVersionKind(schema.GroupVersionKind{})
		if !contains(t, answer, want) || !contains(t, found, answer) {
			t.Errorf("written: %s\nanswer: %v\nread: %v", fields, answer, found)
		}
		seen(change, answer)
	}
	create := func(name string, labels map[string]string) client.Object {
		made := sample.DeepCopyObject().(client.Object)
		made.SetName(name)
		made.SetLabels(labels)
		must(t, users.Create(ctx, made))
		if labels != nil {
			written(watch.Added, made, `{"metadata": {"labels": {"chosen": "yes"}}}`)
		}
		return made
	}
	a, b, c, other := create("a", chosen), create("b", chosen), create("c", chosen), create("other", nil)
	list("a", "b", "c")

	change := func(by string) string {
		return fmt.Sprintf(`{"metadata": {"annotations": {"by": %q}}, "spec": %s}`, by, spec)
	}
	stale := a.DeepCopyObject().(client.Object)
	must(t, users.Update(ctx, with(t, a, change("update"))))
	written(watch.Modified, a, change("update"))
	if err := users.Update(ctx, stale); !apierrors.IsConflict(err) {
		t.Errorf("an update of the old version should conflict: %v", err)
	}
	for patch, object := range map[types.PatchType]client.Object{types.MergePatchType: b, types.StrategicMergePatchType: c} {
		must(t, users.Patch(ctx, object, client.RawPatch(patch, []byte(change(string(patch))))))
		written(watch.Modified, object, change(string(patch)))
	}
	replace := `[{"op": "replace", "path": "/metadata/annotations/by", "value": "JSON patch"}]`
	must(t, users.Patch(ctx, a, client.RawPatch(types.JSONPatchType, []byte(replace))))
	written(watch.Modified, a, change("JSON patch"))
	apply := fmt.Sprintf(`{"apiVersion": %q, "kind": %q, "metadata": {"name": "a", "annotations": {"by": "apply"}}}`, kind.GroupVersion(), kind.Kind)
	must(t, users.Patch(ctx, a, client.RawPatch(types.ApplyPatchType, []byte(apply)), client.FieldOwner("test"), client.ForceOwnership))
	written(watch.Modified, a, change("apply"))

	if condition != "" {
		status := fmt.Sprintf(`{"status": {"conditions": [{"type": %q, "status": "True", "reason": "Test", "message": "By a test",
			"lastTransitionTime": "2026-01-01T00:00:00Z"}]}}`, condition)
		// Some conditions are final, so each write has its own object.
		must(t, users.Status().Update(ctx, with(t, a, status)))
		written(watch.Modified, a, status)
		must(t, users.Status().Patch(ctx, b, client.RawPatch(types.MergePatchType, []byte(status))))
		written(watch.Modified, b, status)
		found := blank(t, kind).(client.Object)
		must(t, users.SubResource("status").Get(ctx, b, found))
		if !contains(t, found, b) {
			t.Errorf("the status subresource has %v\nnot %v", found, b)
		}
	}

	must(t, users.Delete(ctx, a))
	seen(watch.Deleted, a)
	if err := users.Get(ctx, client.ObjectKeyFromObject(a), a); !apierrors.IsNotFound(err) {
		t.Errorf("the deleted object should not be found: %v", err)
	}
	list("b", "c")
	must(t, users.DeleteAllOf(ctx, b, namespace, chosen))
	list()
	// This fails if the deletion of the collection has ignored its selector.
	must(t, users.Delete(ctx, other))
}

// TestConformanceMutation runs the two tests with the title "MutatingAdmissionPolicy", each with both types of patch.
func TestConformanceMutation(t *testing.T) {
	_, clients := connect(t)
	users := clients["protobuf"]
	for number, test := range []struct{ title, want, configuration, patch string }{
		{"should mutate a Deployment", `{"spec": {"replicas": 5}}`,
			`Object{spec: Object.spec{replicas: object.spec.replicas + 3}}`,
			`[JSONPatch{op: "replace", path: "/spec/replicas", value: object.spec.replicas + 3}]`},
		{"should mutate a Deployment with annotations", `{"metadata": {"annotations": {"own": "kept", "example.com/added": "web"}}}`,
			`Object{metadata: Object.metadata{annotations: {"example.com/added": object.metadata.name}}}`,
			`[JSONPatch{op: "add", path: "/metadata/annotations/" + jsonpatch.escapeKey("example.com/added"), value: object.metadata.name}]`},
	} {
		for _, mutation := range []admissionv1.Mutation{
			{PatchType: admissionv1.PatchTypeApplyConfiguration, ApplyConfiguration: &admissionv1.ApplyConfiguration{Expression: test.configuration}},
			{PatchType: admissionv1.PatchTypeJSONPatch, JSONPatch: &admissionv1.JSONPatch{Expression: test.patch}},
		} {
			t.Run(test.title+"/"+string(mutation.PatchType), func(t *testing.T) {
				// Each policy is bound to a namespace of its own, so it does not affect other tests.
				name := strings.ToLower(fmt.Sprint(mutation.PatchType, "-", number))
				named := metav1.ObjectMeta{Name: name}
				policy := with(t, &admissionv1.MutatingAdmissionPolicy{ObjectMeta: named}, `{"spec": {"reinvocationPolicy": "Never",
					"matchConstraints": {"resourceRules": [
						{"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["deployments"]}]}}}`)
				policy.Spec.Mutations = []admissionv1.Mutation{mutation}
				binding := with(t, &admissionv1.MutatingAdmissionPolicyBinding{ObjectMeta: named}, fmt.Sprintf(`{"spec": {"policyName": %q,
					"matchResources": {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": %[1]q}}}}}`, name))
				for _, object := range []client.Object{&corev1.Namespace{ObjectMeta: named}, policy, binding} {
					must(t, users.Create(t.Context(), object))
				}
				want := with(t, &appsv1.Deployment{}, test.want)
				create := func(namespace string, options ...client.CreateOption) *appsv1.Deployment {
					made := with(t, &appsv1.Deployment{}, `{"metadata": {"name": "web", "annotations": {"own": "kept"}},
						"spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}},
							"template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "none"}]}}}}`)
					made.Namespace = namespace
					must(t, users.Create(t.Context(), made, options...))
					return made
				}
				soon(t, "the policy takes effect", func() error {
					if tried := create(name, client.DryRunAll); !contains(t, tried, want) {
						return fmt.Errorf("the answer is %v", tried)
					}
					return nil
				})
				var stored appsv1.Deployment
				must(t, users.Get(t.Context(), client.ObjectKeyFromObject(create(name)), &stored))
				if !contains(t, &stored, want) {
					t.Errorf("the stored Deployment lacks %s: %v", test.want, &stored)
				}
				if outside := create("default", client.DryRunAll); contains(t, outside, want) {
					t.Errorf("a Deployment outside the binding's namespace is mutated: %v", outside)
				}
			})
		}
	}
}

// TestConformanceCertificateLifetime expects a pod to be accepted at each limit of maxExpirationSeconds, and refused beyond it.
func TestConformanceCertificateLifetime(t *testing.T) {
	_, clients := connect(t)
	const hour, days91 = 3600, 91 * 24 * 3600
	for _, test := range []struct {
		title         string
		limit, beyond int
	}{
		{"Projected PodCertificate Expiration Minimum Validation", hour, hour - 1},
		{"Projected PodCertificate Expiration Maximum Validation", days91, days91 + 1},
	} {
		t.Run(test.title, func(t *testing.T) {
			for format, users := range clients {
				create := func(seconds int) error {
					return users.Create(t.Context(), with(t, &corev1.Pod{}, fmt.Sprintf(`{"metadata": {"generateName": "p-", "namespace": "default"},
						"spec": {"containers": [{"name": "c", "image": "none", "volumeMounts": [{"name": "tls", "mountPath": "/tls"}]}],
							"volumes": [{"name": "tls", "projected": {"sources": [{"podCertificate": {"signerName": "example.com/pods",
								"keyType": "ED25519", "credentialBundlePath": "bundle.pem", "maxExpirationSeconds": %d}}]}}]}}`, seconds)))
				}
				must(t, create(test.limit))
				if err := create(test.beyond); !apierrors.IsInvalid(err) || !strings.Contains(err.Error(), "podCertificate.maxExpirationSeconds") {
					t.Errorf("%d s in %s should be invalid: %v", test.beyond, format, err)
				}
			}
		})
	}
}

func blank(t *testing.T, kind schema.GroupVersionKind) runtime.Object {
	object, err := scheme.Scheme.New(kind)
	must(t, err)
	return object
}

// with sets the fields of a JSON text in the object, and returns it.
func with[T client.Object](t *testing.T, object T, fields string) T {
	must(t, json.Unmarshal([]byte(fields), object))
	return object
}
