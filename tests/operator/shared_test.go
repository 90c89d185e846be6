package main

import (
	"log"
	"sync"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

// The control plane of the tests of built-in kinds. It starts on first use, so a run without tests needs no binaries.
var (
	shared      envtest.Environment
	startShared = sync.OnceValues(shared.Start)
)

func TestMain(m *testing.M) {
	m.Run()
	if shared.Config != nil {
		if err := shared.Stop(); err != nil {
			log.Fatal(err)
		}
	}
}

// connect returns the configuration of the shared control plane, and a client for each of "json" and "protobuf".
func connect(t *testing.T) (*rest.Config, map[string]client.WithWatch) {
	config, err := startShared()
	must(t, err)
	clients := map[string]client.WithWatch{}
	for format, media := range map[string]string{"json": runtime.ContentTypeJSON, "protobuf": runtime.ContentTypeProtobuf} {
		own := rest.CopyConfig(config)
		own.ContentType, own.AcceptContentTypes = media, media
		clients[format], err = client.NewWithWatch(own, client.Options{})
		must(t, err)
	}
	// Pods need this account, and envtest has no controller that creates it.
	account := &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: "default", Namespace: "default"}}
	must(t, client.IgnoreAlreadyExists(clients["json"].Create(t.Context(), account)))
	return config, clients
}
