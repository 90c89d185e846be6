package main

import (
	"fmt"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"sigs.k8s.io/controller-runtime/pkg/conversion"
)

var older = schema.GroupVersion{Group: groupVersion.Group, Version: "v1beta1"}

// OlderPage is version v1beta1 of Page. Its text is called message, and it has no language.
type OlderPage struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              OlderPageSpec `json:"spec"`
	Status            PageStatus    `json:"status,omitempty"`
}

// OlderPageSpec is the desired state of an OlderPage.
type OlderPageSpec struct {
	Message string `json:"message"`
}

// language is the annotation that preserves the language in v1beta1, which has no such field.
const language = "tests.trireme.local/language"

// DeepCopyObject implements runtime.Object.
func (p *OlderPage) DeepCopyObject() runtime.Object {
	out := *p
	out.ObjectMeta = *p.DeepCopy()
	return &out
}

// ConvertTo implements conversion.Convertible.
func (p *OlderPage) ConvertTo(hub conversion.Hub) error {
	page, ok := hub.(*Page)
	if !ok {
		return fmt.Errorf("%T is no page", hub)
	}
	page.ObjectMeta = *p.DeepCopy()
	page.Spec = PageSpec{Text: p.Spec.Message, Language: p.Annotations[language]}
	delete(page.Annotations, language)
	page.Status = p.Status
	return nil
}

// ConvertFrom implements conversion.Convertible.
func (p *OlderPage) ConvertFrom(hub conversion.Hub) error {
	page, ok := hub.(*Page)
	if !ok {
		return fmt.Errorf("%T is no page", hub)
	}
	p.ObjectMeta = *page.DeepCopy()
	if page.Spec.Language != "" {
		metav1.SetMetaDataAnnotation(&p.ObjectMeta, language, page.Spec.Language)
	}
	p.Spec = OlderPageSpec{Message: page.Spec.Text}
	p.Status = page.Status
	return nil
}
