// Command operator is a typical controller-runtime operator: it reconciles a custom resource, Page, into a
// ConfigMap. It has admission and conversion webhooks and serves an aggregated API. Its tests run it against
// Trireme's store and API server, which envtest starts; chart/ installs it in a cluster.
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"os"

	"k8s.io/apimachinery/pkg/runtime"
	clientgoscheme "k8s.io/client-go/kubernetes/scheme"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/healthz"
	"sigs.k8s.io/controller-runtime/pkg/log"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
)

// verbs are the subcommands. Each works in the namespace that the operator runs in.
var verbs = map[string]func(ctx context.Context, scheme *runtime.Scheme, namespace string) error{
	"serve":               serve,
	"create-certificates": withClient(createCertificates),
	"patch-certificates":  withClient(patchCertificates),
}

func main() {
	log.SetLogger(zap.New())
	scheme := runtime.NewScheme()
	addToScheme(scheme)
	err := clientgoscheme.AddToScheme(scheme)
	verb := verbs["serve"]
	if len(os.Args) > 1 {
		verb = verbs[os.Args[1]]
	}
	if err == nil && verb == nil {
		err = fmt.Errorf("there is no verb %q", os.Args[1])
	}
	if err == nil {
		err = verb(ctrl.SetupSignalHandler(), scheme, os.Getenv("NAMESPACE"))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func withClient(
	do func(context.Context, client.Client, string) error,
) func(context.Context, *runtime.Scheme, string) error {
	return func(ctx context.Context, scheme *runtime.Scheme, namespace string) error {
		config, err := ctrl.GetConfig()
		if err != nil {
			return err
		}
		users, err := client.New(config, client.Options{Scheme: scheme})
		if err != nil {
			return err
		}
		return do(ctx, users, namespace)
	}
}

// serve runs the webhooks and the API on every replica, and the controller on the leader.
func serve(ctx context.Context, scheme *runtime.Scheme, namespace string) error {
	config, err := ctrl.GetConfig()
	if err != nil {
		return err
	}
	manager, err := ctrl.NewManager(config, ctrl.Options{
		Scheme:                        scheme,
		LeaderElection:                true,
		LeaderElectionID:              "pages",
		LeaderElectionNamespace:       namespace,
		LeaderElectionReleaseOnCancel: true,
		HealthProbeBindAddress:        ":8081",
		WebhookServer: webhook.NewServer(webhook.Options{
			Port: 9443, CertDir: "/certificates",
			TLSOpts: []func(*tls.Config){func(config *tls.Config) { config.ClientAuth = tls.RequestClientCert }},
		}),
	})
	if err != nil {
		return err
	}
	if err := addTo(manager, "operator"); err != nil {
		return err
	}
	summaries, err := newSummaries(ctx, manager)
	if err != nil {
		return err
	}
	manager.GetWebhookServer().Register(summariesPath, summaries)
	manager.GetWebhookServer().Register(summariesPath+"/", summaries)
	if err := manager.AddHealthzCheck("ping", healthz.Ping); err != nil {
		return err
	}
	if err := manager.AddReadyzCheck("webhooks", manager.GetWebhookServer().StartedChecker()); err != nil {
		return err
	}
	return manager.Start(ctx)
}
