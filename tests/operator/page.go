package main

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	applycorev1 "k8s.io/client-go/applyconfigurations/core/v1"
	applymetav1 "k8s.io/client-go/applyconfigurations/meta/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/webhook/admission"
)

var groupVersion = schema.GroupVersion{Group: "tests.trireme.local", Version: "v1"}

// Page is a text that the operator copies into a ConfigMap.
type Page struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              PageSpec   `json:"spec"`
	Status            PageStatus `json:"status,omitempty"`
}

// PageSpec is the desired state of a Page.
type PageSpec struct {
	Text     string `json:"text"`
	Language string `json:"language,omitempty"`
}

// PageStatus is the observed state of a Page.
type PageStatus struct {
	ConfigMap          string `json:"configMap,omitempty"`
	ObservedGeneration int64  `json:"observedGeneration,omitempty"`
}

// PageList is a list of pages.
type PageList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitempty"`
	Items           []Page `json:"items"`
}

// DeepCopyObject implements runtime.Object.
func (p *Page) DeepCopyObject() runtime.Object {
	out := *p
	out.ObjectMeta = *p.DeepCopy()
	return &out
}

// DeepCopyObject implements runtime.Object.
func (l *PageList) DeepCopyObject() runtime.Object {
	out := *l
	out.ListMeta = *l.ListMeta.DeepCopy()
	out.Items = make([]Page, len(l.Items))
	for i := range l.Items {
		out.Items[i] = *l.Items[i].DeepCopyObject().(*Page)
	}
	return &out
}

// Hub implements conversion.Hub: the older version is converted to this one and back.
func (*Page) Hub() {}

func addToScheme(scheme *runtime.Scheme) {
	scheme.AddKnownTypes(groupVersion, &Page{}, &PageList{})
	metav1.AddToGroupVersion(scheme, groupVersion)
	scheme.AddKnownTypeWithName(older.WithKind("Page"), &OlderPage{})
	metav1.AddToGroupVersion(scheme, older)
}

// reconciler maintains each page's ConfigMap with server-side apply.
type reconciler struct {
	client.Client
	name string
}

func (r *reconciler) Reconcile(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
	var page Page
	if err := r.Get(ctx, request.NamespacedName, &page); err != nil {
		return ctrl.Result{}, client.IgnoreNotFound(err)
	}
	if page.DeletionTimestamp != nil {
		return ctrl.Result{}, nil
	}
	owner := applymetav1.OwnerReference().WithAPIVersion(groupVersion.String()).WithKind("Page").
		WithName(page.Name).WithUID(page.UID).WithController(true)
	wanted := applycorev1.ConfigMap(page.Name+"-page", page.Namespace).WithOwnerReferences(owner).
		WithData(map[string]string{"text": page.Spec.Text, "language": page.Spec.Language, "by": r.name})
	if err := r.Apply(ctx, wanted, client.FieldOwner("pages"), client.ForceOwnership); err != nil {
		return ctrl.Result{}, fmt.Errorf("apply the ConfigMap of %s: %w", request, err)
	}
	status := PageStatus{ConfigMap: *wanted.Name, ObservedGeneration: page.Generation}
	if page.Status == status {
		return ctrl.Result{}, nil
	}
	page.Status = status
	return ctrl.Result{}, r.Status().Update(ctx, &page)
}

// webhooks default and validate pages.
type webhooks struct{}

func (webhooks) Default(_ context.Context, page *Page) error {
	if page.Spec.Language == "" {
		page.Spec.Language = "en"
	}
	return nil
}

func (webhooks) ValidateCreate(_ context.Context, page *Page) (admission.Warnings, error) {
	if page.Spec.Text == "lorem ipsum" {
		return nil, fmt.Errorf("%q says nothing", page.Spec.Text)
	}
	return nil, nil
}

func (w webhooks) ValidateUpdate(ctx context.Context, _, page *Page) (admission.Warnings, error) {
	return w.ValidateCreate(ctx, page)
}

func (webhooks) ValidateDelete(_ context.Context, page *Page) (admission.Warnings, error) {
	if page.Labels["keep"] == "yes" {
		return nil, fmt.Errorf("it is labelled to be kept")
	}
	return nil, nil
}

// addTo registers the controller and both webhooks with a manager.
func addTo(manager ctrl.Manager, name string) error {
	err := ctrl.NewControllerManagedBy(manager).Named(name).For(&Page{}).Owns(&corev1.ConfigMap{}).
		Complete(&reconciler{manager.GetClient(), name})
	if err != nil {
		return err
	}
	return ctrl.NewWebhookManagedBy(manager, &Page{}).WithDefaulter(webhooks{}).WithValidator(webhooks{}).Complete()
}
