package main

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap/zapcore"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	clientgoscheme "k8s.io/client-go/kubernetes/scheme"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"
	"sigs.k8s.io/controller-runtime/pkg/metrics/server"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
)

// TestOperator runs two replicas of the operator, stops the leader, and expects the other one to take over.
func TestOperator(t *testing.T) {
	log.SetLogger(zap.New(zap.WriteTo(testWriter{t}), zap.StacktraceLevel(zapcore.PanicLevel)))
	scheme := runtime.NewScheme()
	must(t, clientgoscheme.AddToScheme(scheme))
	addToScheme(scheme)
	environment := &envtest.Environment{
		Scheme:                scheme,
		CRDDirectoryPaths:     []string{"chart/crds/pages.yaml"},
		ErrorIfCRDPathMissing: true,
		WebhookInstallOptions: envtest.WebhookInstallOptions{Paths: []string{"chart/templates/webhooks.yaml"}},
	}
	begun := time.Now()
	config, err := environment.Start()
	must(t, err)
	t.Logf("the control plane is up after %s", time.Since(begun))
	t.Cleanup(func() { must(t, environment.Stop()) })

	run := func(name string) (stop func(), leads <-chan struct{}) {
		hooks := environment.WebhookInstallOptions
		manager, err := ctrl.NewManager(config, ctrl.Options{
			Scheme:                        scheme,
			LeaderElection:                true,
			LeaderElectionID:              "pages",
			LeaderElectionNamespace:       "default",
			LeaderElectionReleaseOnCancel: true,
			Metrics:                       server.Options{BindAddress: "0"},
			WebhookServer: webhook.NewServer(webhook.Options{
				Host: hooks.LocalServingHost, Port: hooks.LocalServingPort, CertDir: hooks.LocalServingCertDir,
			}),
		})
		must(t, err)
		must(t, addTo(manager, name))
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- manager.Start(ctx) }()
		return func() { cancel(); must(t, <-ended) }, manager.Elected()
	}
	stop, leads := run("first")
	<-leads

	users, err := client.New(config, client.Options{Scheme: scheme})
	must(t, err)
	page := &Page{ObjectMeta: metav1.ObjectMeta{Name: "home", Namespace: "default"}, Spec: PageSpec{Text: "Hello"}}
	soon(t, "the webhooks' server answers", func() error { return users.Create(t.Context(), page) })
	if page.Spec.Language != "en" {
		t.Errorf("the mutating webhook has not set the language: %+v", page.Spec)
	}
	says := func(text, by string) func() error {
		return func() error {
			var found corev1.ConfigMap
			err := users.Get(t.Context(), client.ObjectKey{Namespace: "default", Name: "home-page"}, &found)
			if err == nil && (found.Data["text"] != text || found.Data["by"] != by) {
				err = fmt.Errorf("it has %v", found.Data)
			}
			return err
		}
	}
	soon(t, "the page's ConfigMap", says("Hello", "first"))
	soon(t, "the status", func() error {
		err := users.Get(t.Context(), client.ObjectKeyFromObject(page), page)
		if err == nil && page.Status != (PageStatus{ConfigMap: "home-page", ObservedGeneration: 1}) {
			err = fmt.Errorf("it is %+v", page.Status)
		}
		return err
	})

	before := &OlderPage{
		ObjectMeta: metav1.ObjectMeta{Name: "before", Namespace: "default"}, Spec: OlderPageSpec{Message: "Good day"},
	}
	must(t, users.Create(t.Context(), before))
	if before.Annotations[language] != "en" {
		t.Errorf("the webhooks of v1 should have seen the page of v1beta1: %+v", before)
	}
	var converted Page
	must(t, users.Get(t.Context(), client.ObjectKeyFromObject(before), &converted))
	if converted.Spec != (PageSpec{Text: "Good day", Language: "en"}) || len(converted.Annotations) != 0 {
		t.Errorf("v1beta1's page is not what it should be in v1: %+v", converted)
	}

	refused := page.DeepCopyObject().(*Page)
	refused.Spec.Text = "lorem ipsum"
	err = users.Update(t.Context(), refused)
	if !apierrors.IsForbidden(err) || !strings.Contains(err.Error(), `"lorem ipsum" says nothing`) {
		t.Errorf("the validating webhook should have refused it: %v", err)
	}

	var mine corev1.ConfigMap
	must(t, users.Get(t.Context(), client.ObjectKey{Namespace: "default", Name: "home-page"}, &mine))
	mine.Data["text"] = "changed by hand"
	must(t, users.Update(t.Context(), &mine))
	soon(t, "what was changed by hand is put right", says("Hello", "first"))

	stop()
	stop, leads = run("second")
	<-leads
	page.Spec.Text = "Hello again"
	soon(t, "an update", func() error { return users.Update(t.Context(), page) })
	soon(t, "the second one's work", says("Hello again", "second"))
	must(t, users.Delete(t.Context(), page))
	stop()
}

func soon(t *testing.T, what string, try func() error) {
	t.Helper()
	end := time.Now().Add(20 * time.Second)
	for err := try(); err != nil; err = try() {
		if time.Now().After(end) {
			t.Fatalf("not within 20 s: %s: %v", what, err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// testWriter writes the operator's log into the test's.
type testWriter struct{ t *testing.T }

func (w testWriter) Write(line []byte) (int, error) {
	w.t.Log(strings.TrimSpace(string(line)))
	return len(line), nil
}
