// Prints how Go serializes the zero value of each field of the Kubernetes API types, as found by reflection.
//
// Each line has three columns: the definition (api.core.v1.Pod), the field's JSON name, and "pointer", "nullable"
// (a pointer that is written as null) or "always". Other fields are omitted when they are empty, and get no line.
package main

import (
	"fmt"
	"log"
	"reflect"
	"slices"
	"strings"

	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/version"
	"k8s.io/client-go/kubernetes/scheme"
	apiregistration "k8s.io/kube-aggregator/pkg/apis/apiregistration/v1"
)

func main() {
	kinds := runtime.NewScheme()
	groups := runtime.NewSchemeBuilder(scheme.AddToScheme, apiextensions.AddToScheme, apiregistration.AddToScheme)
	if err := groups.AddToScheme(kinds); err != nil {
		log.Fatal(err)
	}
	structs := map[reflect.Type]bool{}
	for _, kind := range kinds.AllKnownTypes() {
		collect(kind, structs)
	}
	// No kind contains the response of /version.
	collect(reflect.TypeFor[version.Info](), structs)

	for t := range structs {
		definition := strings.ReplaceAll(strings.TrimPrefix(t.PkgPath(), "k8s.io/"), "/", ".") + "." + t.Name()
		printFields(definition, t)
	}
}

// collect adds every struct type that a value of type t can contain.
func collect(t reflect.Type, structs map[reflect.Type]bool) {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map:
		collect(t.Elem(), structs)
	case reflect.Struct:
		if structs[t] {
			return
		}
		structs[t] = true
		for field := range t.Fields() {
			collect(field.Type, structs)
		}
	}
}

// printFields prints the fields of t, and those of its inlined structs, as fields of the definition.
func printFields(definition string, t reflect.Type) {
	for field := range t.Fields() {
		tag := strings.Split(field.Tag.Get("json"), ",")
		name, omitEmpty := tag[0], slices.Contains(tag[1:], "omitempty")
		isPointer := field.Type.Kind() == reflect.Pointer
		switch {
		case name == "" && field.Anonymous && field.Type.Kind() == reflect.Struct:
			printFields(definition, field.Type)
		case name == "" || name == "-":
		case isPointer && omitEmpty:
			fmt.Printf("%s\t%s\tpointer\n", definition, name)
		case isPointer:
			fmt.Printf("%s\t%s\tnullable\n", definition, name)
		case !omitEmpty:
			fmt.Printf("%s\t%s\talways\n", definition, name)
		}
	}
}
