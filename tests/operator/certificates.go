package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

// service is the name of the operator's Service, and of the Secret with its certificate.
const service = "pages"

// createCertificates creates the serving certificate, which is kept when the chart is upgraded.
func createCertificates(ctx context.Context, users client.Client, namespace string) error {
	certificate, key, err := selfSigned(fmt.Sprintf("%s.%s.svc", service, namespace))
	if err != nil {
		return err
	}
	err = users.Create(ctx, &corev1.Secret{
		ObjectMeta: metav1.ObjectMeta{Name: service, Namespace: namespace},
		Type:       corev1.SecretTypeTLS,
		Data:       map[string][]byte{corev1.TLSCertKey: certificate, corev1.TLSPrivateKeyKey: key},
	})
	if apierrors.IsAlreadyExists(err) {
		return nil
	}
	return err
}

func selfSigned(name string) (certificate, key []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(time.Now().UnixNano()),
		Subject:               pkix.Name{CommonName: name},
		DNSNames:              []string{name},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(1, 0, 0),
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	signed, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		return nil, nil, err
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return nil, nil, err
	}
	var out [2]bytes.Buffer
	_ = pem.Encode(&out[0], &pem.Block{Type: "CERTIFICATE", Bytes: signed})
	_ = pem.Encode(&out[1], &pem.Block{Type: "PRIVATE KEY", Bytes: encoded})
	return out[0].Bytes(), out[1].Bytes(), nil
}

// patchCertificates sets the CA bundle in every object through which the API server calls the operator.
func patchCertificates(ctx context.Context, users client.Client, namespace string) error {
	var secret corev1.Secret
	if err := users.Get(ctx, client.ObjectKey{Namespace: namespace, Name: service}, &secret); err != nil {
		return err
	}
	authority := base64.StdEncoding.EncodeToString(secret.Data[corev1.TLSCertKey])
	const admission = "admissionregistration.k8s.io"
	hook := []any{map[string]any{"op": "add", "path": "/webhooks/0/clientConfig/caBundle", "value": authority}}
	conversion := map[string]any{"spec": map[string]any{"conversion": map[string]any{
		"strategy": "Webhook",
		"webhook": map[string]any{
			"conversionReviewVersions": []string{"v1"},
			"clientConfig": map[string]any{
				"caBundle": authority,
				"service":  map[string]any{"name": service, "namespace": namespace, "path": "/convert"},
			},
		},
	}}}
	for _, wanted := range []struct {
		group, kind, name string
		how               types.PatchType
		patch             any
	}{
		{admission, "MutatingWebhookConfiguration", service, types.JSONPatchType, hook},
		{admission, "ValidatingWebhookConfiguration", service, types.JSONPatchType, hook},
		{"apiextensions.k8s.io", "CustomResourceDefinition", "pages." + groupVersion.Group, types.MergePatchType, conversion},
		{"apiregistration.k8s.io", "APIService", "v1.summaries.trireme.local", types.MergePatchType,
			map[string]any{"spec": map[string]any{"caBundle": authority}}},
	} {
		text, err := json.Marshal(wanted.patch)
		if err != nil {
			return err
		}
		object := &unstructured.Unstructured{}
		object.SetGroupVersionKind(schema.GroupVersionKind{Group: wanted.group, Version: "v1", Kind: wanted.kind})
		object.SetName(wanted.name)
		if err := users.Patch(ctx, object, client.RawPatch(wanted.how, text)); err != nil {
			return fmt.Errorf("patch %s %s: %w", wanted.kind, wanted.name, err)
		}
	}
	return nil
}
