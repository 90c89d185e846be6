package main

import (
	"bytes"
	"os"
	"slices"
	"testing"

	"k8s.io/apimachinery/pkg/api/equality"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

// samples returns the first object of each kind in the files that the API server's own tests use.
func samples(t *testing.T) map[schema.GroupVersionKind]client.Object {
	all := map[schema.GroupVersionKind]client.Object{}
	for _, file := range []string{"control/apiserver/tests/api/common/testdata/samples.txt", "model/strategy/kinds/testdata/mistakes.txt"} {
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
	config, clients := connect(t)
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

func roundTrip(t *testing.T, clients map[string]client.WithWatch, format string, sample client.Object, namespaced bool) {
	sent := sample.DeepCopyObject().(client.Object)
	switch sent.GetName() {
	case "x": // A finalizer keeps some objects after their deletion.
		sent.SetName("x-" + format)
	case "10.0.0.1": // In envtest, the Service kubernetes has this IPAddress.
		sent.SetName("192.0.2.1")
	}
	if namespaced {
		sent.SetNamespace("default")
	}
	made := sent.DeepCopyObject().(client.Object)
	// The name of a CustomResourceDefinition is free only a moment after its deletion.
	var err error
	soon(t, "the name is free", func() error {
		if err = clients[format].Create(t.Context(), made); apierrors.IsAlreadyExists(err) {
			return err
		}
		return nil
	})
	must(t, err)
	for other, reader := range clients {
		found := blank(t, sample.GetObjectKind().GroupVersionKind()).(client.Object)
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
