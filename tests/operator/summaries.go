package main

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

const (
	summariesVersion = "summaries.trireme.local/v1"
	summariesPath    = "/apis/" + summariesVersion
)

// Summary reports the number of pages in a namespace. It is computed for each request and never stored.
type Summary struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Pages             int    `json:"pages"`
	AskedBy           string `json:"askedBy"`
}

// SummaryList is a list of summaries.
type SummaryList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`
	Items           []Summary `json:"items"`
}

// summaries is an aggregated API. The API server calls it as the front proxy, and passes the user in headers.
type summaries struct {
	pages      client.Reader
	authority  *x509.CertPool
	frontProxy []string
}

// newSummaries reads the front proxy's CA from the cluster.
func newSummaries(ctx context.Context, manager ctrl.Manager) (*summaries, error) {
	var published corev1.ConfigMap
	key := client.ObjectKey{Namespace: "kube-system", Name: "extension-apiserver-authentication"}
	if err := manager.GetAPIReader().Get(ctx, key, &published); err != nil {
		return nil, fmt.Errorf("read the front proxy's authority: %w", err)
	}
	s := &summaries{pages: manager.GetClient(), authority: x509.NewCertPool()}
	if !s.authority.AppendCertsFromPEM([]byte(published.Data["requestheader-client-ca-file"])) {
		return nil, fmt.Errorf("%s has no authority of the front proxy", key)
	}
	return s, json.Unmarshal([]byte(published.Data["requestheader-allowed-names"]), &s.frontProxy)
}

func (s *summaries) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	if !s.isFrontProxy(request) {
		http.Error(response, "only the front proxy may ask", http.StatusUnauthorized)
		return
	}
	var answer any
	switch strings.TrimSuffix(strings.TrimPrefix(request.URL.Path, summariesPath), "/") {
	case "":
		answer = metav1.APIResourceList{
			TypeMeta:     metav1.TypeMeta{APIVersion: "v1", Kind: "APIResourceList"},
			GroupVersion: summariesVersion,
			APIResources: []metav1.APIResource{{Name: "summaries", SingularName: "summary", Kind: "Summary", Verbs: []string{"list"}}},
		}
	case "/summaries":
		list, err := s.list(request.Context(), request.Header.Get("X-Remote-User"))
		if err != nil {
			http.Error(response, err.Error(), http.StatusInternalServerError)
			return
		}
		answer = list
	default:
		http.NotFound(response, request)
		return
	}
	response.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(response).Encode(answer)
}

func (s *summaries) isFrontProxy(request *http.Request) bool {
	for _, certificate := range request.TLS.PeerCertificates {
		usage := []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
		_, err := certificate.Verify(x509.VerifyOptions{Roots: s.authority, KeyUsages: usage})
		if err == nil && (len(s.frontProxy) == 0 || slices.Contains(s.frontProxy, certificate.Subject.CommonName)) {
			return true
		}
	}
	return false
}

func (s *summaries) list(ctx context.Context, user string) (*SummaryList, error) {
	var pages PageList
	if err := s.pages.List(ctx, &pages); err != nil {
		return nil, err
	}
	kind := metav1.TypeMeta{APIVersion: summariesVersion, Kind: "Summary"}
	list := &SummaryList{TypeMeta: metav1.TypeMeta{APIVersion: summariesVersion, Kind: "SummaryList"}, Items: []Summary{}}
	at := map[string]int{}
	for _, page := range pages.Items {
		index, known := at[page.Namespace]
		if !known {
			index = len(list.Items)
			at[page.Namespace] = index
			list.Items = append(list.Items, Summary{TypeMeta: kind, ObjectMeta: metav1.ObjectMeta{Name: page.Namespace}, AskedBy: user})
		}
		list.Items[index].Pages++
	}
	return list, nil
}
