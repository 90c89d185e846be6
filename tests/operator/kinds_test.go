package main

import (
	"bytes"
	"os"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/equality"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

// samples returns the first object of each kind in the files that the API server's own tests use.
func samples(t *testing.T) map[schema.GroupVersionKind]client.Object {
	all := map[schema.GroupVersionKind]client.Object{}
	for _, file := range []string{"apiserver/tests/api/common/testdata/samples.txt", "strategy/kinds/testdata/mistakes.txt"} {
		text, err := os.ReadFile("../../src/" + file)
		must(t, err)
		for line := range bytes.Lines(text) {
			object, kind, err := scheme.Codecs.UniversalDeserializer().Decode(line, nil, nil)
			if err == nil && all[*kind] == nil {
				all[*kind] = object.(client.Object)
			}
		}
	}
	return all
}

// TestKinds writes every stored kind in JSON and in protobuf, and expects the same object in both when it is read back.
func TestKinds(t *testing.T) {
	environment := &envtest.Environment{}
	config, err := environment.Start()
	must(t, err)
	t.Cleanup(func() { must(t, environment.Stop()) })
	clients := map[string]client.Client{}
	for format, media := range map[string]string{"json": runtime.ContentTypeJSON, "protobuf": runtime.ContentTypeProtobuf} {
		own := rest.CopyConfig(config)
		own.ContentType, own.AcceptContentTypes = media, media
		clients[format], err = client.New(own, client.Options{})
		must(t, err)
	}
	account := &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: "default", Namespace: "default"}}
	must(t, client.IgnoreAlreadyExists(clients["json"].Create(t.Context(), account)))

	_, lists, err := discovery.NewDiscoveryClientForConfigOrDie(config).ServerGroupsAndResources()
	must(t, err)
	known, count := samples(t), 0
	for _, list := range lists {
		for _, resource := range list.APIResources {
			kind := schema.FromAPIVersionAndKind(list.GroupVersion, resource.Kind)
			if !slices.Contains(resource.Verbs, "watch") || !scheme.Scheme.Recognizes(kind) {
				continue
			}
			count++
			t.Run(list.GroupVersion+"/"+resource.Name, func(t *testing.T) {
				if known[kind] == nil {
					t.Fatal("there is no sample")
				}
				for format := range clients {
					roundTrip(t, clients, format, known[kind], resource.Namespaced)
				}
			})
		}
	}
	if count < 55 {
		t.Errorf("only %d kinds are served", count)
	}
}

func roundTrip(t *testing.T, clients map[string]client.Client, format string, sample client.Object, namespaced bool) {
	sent := sample.DeepCopyObject().(client.Object)
	// A finalizer keeps some objects after their deletion.
	if sent.GetName() == "x" {
		sent.SetName("x-" + format)
	}
	if namespaced {
		sent.SetNamespace("default")
	}
	made := sent.DeepCopyObject().(client.Object)
	must(t, clients[format].Create(t.Context(), made))
	for other, reader := range clients {
		empty, err := scheme.Scheme.New(sample.GetObjectKind().GroupVersionKind())
		must(t, err)
		found := empty.(client.Object)
		must(t, reader.Get(t.Context(), client.ObjectKeyFromObject(made), found))
		for _, one := range []client.Object{sent, made, found} {
			one.GetObjectKind().SetGroupVersionKind(schema.GroupVersionKind{})
		}
		// The API server itself writes the status of some kinds.
		isChanged := found.GetResourceVersion() != made.GetResourceVersion()
		if !isChanged && !equality.Semantic.DeepEqual(made, found) {
			t.Errorf("created in %s:\n%v\nread in %s:\n%v", format, made, other, found)
		}
		if !contains(t, found, sent) {
			t.Errorf("sent in %s:\n%v\nread in %s:\n%v", format, sent, other, found)
		}
	}
	must(t, clients[format].Delete(t.Context(), made))
}

// contains reports whether found has every value of sent that is not zero.
func contains(t *testing.T, found, sent client.Object) bool {
	var has func(found, sent any) bool
	has = func(found, sent any) bool {
		switch sent := sent.(type) {
		case map[string]any:
			fields, _ := found.(map[string]any)
			for name, value := range sent {
				if !has(fields[name], value) {
					return false
				}
			}
			return true
		case []any:
			items, _ := found.([]any)
			return !slices.ContainsFunc(sent, func(one any) bool {
				return !slices.ContainsFunc(items, func(item any) bool { return has(item, one) })
			})
		}
		return found == sent || sent == nil || sent == "" || sent == int64(0)
	}
	tree := func(object client.Object) any {
		fields, err := runtime.DefaultUnstructuredConverter.ToUnstructured(object)
		must(t, err)
		return fields
	}
	return has(tree(found), tree(sent))
}
