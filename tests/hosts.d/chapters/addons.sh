# Manifests in the masters' folders are applied and kept applied, also with mistakes and when the masters' files differ.

. tests/hosts.d/cluster.sh

manifest() { # manifest HOST FILE, from the standard input
    on "$1" install -D --mode 600 /dev/stdin "/etc/trireme/manifests/$2"
}

settings() { # settings CURRENCY
    echo "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings, namespace: shop}, data: {currency: $1}}"
}

shop() { # shop OBJECT FIELD
    on h1 kubectl --namespace shop get "$1" --output "jsonpath={$2}"
}

has_currency() { # has_currency CURRENCY
    [ "$(shop configmap/settings .data.currency)" = "$1" ]
}

mistakes_are_named() {
    refused "mixed.yaml: ConfigMap shop/typo" on h1 trireme doctor && grep "mixed.yaml: .*line 4" "$work/refused" &&
        grep "Gadget.example.com shop/lost: .*CustomResourceDefinition" "$work/refused" &&
        grep "Secret shop/pin" "$work/refused" && ! grep 987654 "$work/refused"
}

forgotten() { prints_no mixed.yaml diagnosis h1 && shop configmap/right .kind; }

hosts h1 h4
settings EUR | manifest h1 a-settings.yaml
settings backup | manifest h1 a-settings.yaml~
manifest h1 a-widget.yaml <<<'{apiVersion: example.com/v1, kind: Widget, metadata: {name: first, namespace: shop}, size: 1}'
sed '1s/^/\xef\xbb\xbf/; s/$/\r/' <<END | manifest h1 z/definitions.yml
---
---
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot, namespace: shop}}
  - {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: widgets.example.com}
    spec:
      group: example.com
      scope: Namespaced
      names: {kind: Widget, plural: widgets}
      versions:
        - name: v1
          served: true
          storage: true
          schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
END
step "h1: trireme init, with manifests in the folder" on h1 trireme init
step "they are applied, whatever their order" until_true 20 eval 'has_currency EUR && shop widget/first .size'
manifest h1 mixed.yaml <<END
{apiVersion: v1, kind: ConfigMap, metadata: {name: typo, namespace: shop}, dta: {}}
---
kind: ConfigMap
kind: Secret
---
{apiVersion: example.com/v1, kind: Gadget, metadata: {name: lost, namespace: shop}}
---
{apiVersion: v1, kind: Secret, metadata: {name: pin, namespace: shop}, stringData: {pin: 987654}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: right, namespace: shop}}
END
step "a right object among wrong ones is applied" until_true 20 shop configmap/right .kind
step "trireme doctor names each wrong one" until_true 10 mistakes_are_named
step "their file is removed" on h1 rm /etc/trireme/manifests/mixed.yaml
step "trireme doctor forgets it, and its object stays" until_true 20 forgotten
step "h4: trireme join --master" on h4 $(on h1 trireme token create --master)
settings USD | manifest h4 settings.yaml
step "h4's newer file wins" until_true 20 has_currency USD
step "trireme doctor names the older one" refused "a-settings.yaml is overridden" on h1 trireme doctor
version=$(shop configmap/settings .metadata.resourceVersion)
step "an object is edited, and another deleted" eval 'on h1 kubectl --namespace shop delete serviceaccount robot &&
    on h1 kubectl --namespace shop patch widget first --type merge --patch "{\"size\": 2}"'
step "both are repaired" until_true 40 eval '[ "$(shop widget/first .size)" = 1 ] && shop serviceaccount/robot .kind'
step "meanwhile h1 has left h4's object alone" gives "$version" shop configmap/settings .metadata.resourceVersion
step "h4's file is removed" on h4 rm /etc/trireme/manifests/settings.yaml
step "h1's version is applied again" until_true 40 has_currency EUR
