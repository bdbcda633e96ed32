//go:build unix

package e2e

import (
	"encoding/json"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"
)

// These tests check what the Helm chart renders. TestPool_KubernetesFollowsGuide runs it on a real cluster.

const chartDir = deployDir + "/helm/millrace"

// fullValues uses every part of the chart.
const fullValues = `
image: i
certManager: true
clients: {billing: client}
monitors: {enabled: true, labels: {release: prometheus}}
service: {type: LoadBalancer, nodePort: 30400, loadBalancerSourceRanges: [10.0.0.0/8]}
pod: {imagePullSecrets: [{name: registry}]}
coordinator: {replicas: 2, store: "s3://ops/millrace", envFrom: [store-keys], args: [--keep-for=24h]}
poolDefaults: {min: 2, args: [--data-root=s3://lake], envFrom: [lake-keys]}
pools:
  gpu: {min: 0, args: [], resources: {limits: {nvidia.com/gpu: 1}}, pod: {nodeSelector: {kind: gpu}}}
  mig: {resources: {limits: {nvidia.com/mig-1g.5gb: 1}}}
`

// runHelm runs a Helm command on the chart with these values, and returns its output.
func runHelm(t *testing.T, values string, args ...string) (string, error) {
	t.Helper()
	cmd := exec.Command(needTool(t, "helm", "conda-forge: kubernetes-helm"), append(args, chartDir, "--values", "-")...)
	cmd.Stdin = strings.NewReader(values)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// renderChart returns the manifests of a release, both as text and as one line of JSON for each KIND/NAME.
func renderChart(t *testing.T, release, values string) (text string, objects map[string]string) {
	t.Helper()
	text, err := runHelm(t, values, "template", release)
	if err != nil {
		t.Fatalf("%v\n%s", err, text)
	}

	objects = map[string]string{}
	for document := range strings.SplitSeq(strings.TrimPrefix(text, "---\n"), "\n---\n") {
		var object map[string]any
		if err := yaml.Unmarshal([]byte(document), &object); err != nil {
			t.Fatalf("%v\n%s", err, document)
		}
		line, _ := json.Marshal(object)
		objects[object["kind"].(string)+"/"+object["metadata"].(map[string]any)["name"].(string)] = string(line)
	}
	return text, objects
}

func TestChart_PassesLintAndMatchesSchemas(t *testing.T) {
	validate := needTool(t, "kubernetes-validate", "PyPI: pip install kubernetes-validate")
	w := newParallelEnv(t, nil)
	for _, values := range []string{"image: i", fullValues} {
		if out, err := runHelm(t, values, "lint", "--strict"); err != nil {
			t.Errorf("%v\n%s", err, out)
		}

		text, _ := renderChart(t, "millrace", values)
		w.write("all.yaml", text)
		if out, err := exec.Command(validate, "--strict", w.path("all.yaml")).CombinedOutput(); err != nil {
			t.Errorf("%v\n%s", err, out)
		}
		if again, _ := renderChart(t, "millrace", values); again != text || strings.Contains(text, "helm.sh/hook") {
			t.Error("the chart has hooks, or renders different manifests from the same values")
		}
	}
}

func TestChart_RendersValues(t *testing.T) {
	t.Parallel()
	_, objects := renderChart(t, "millrace", fullValues)
	for name, texts := range map[string][]string{
		"Service/millrace":                         {`"millrace/leader":"true"`, `"nodePort":30400`},
		"Role/millrace":                            {`"resourceNames":["millrace-0","millrace-1"]`},
		"StatefulSet/millrace":                     {"store-keys", `"secretName":"millrace-ca"`, `"name":"registry"`},
		"Deployment/millrace-main":                 {"--min=2", "--gpu-devices=none", `"args":["--data-root=s3://lake"]`},
		"Deployment/millrace-gpu":                  {"--min=0", `"args":[]`},
		"PodTemplate/millrace-gpu-worker":          {`"key":"nvidia.com/gpu"`, `"kind":"gpu"`, `"name":"registry"`, "lake-keys"},
		"PodTemplate/millrace-mig-worker":          {`"key":"nvidia.com/gpu"`, `"key":"nvidia.com/mig-1g.5gb"`},
		"PodDisruptionBudget/millrace":             {`"maxUnavailable":1`},
		"PodDisruptionBudget/millrace-main-worker": {`"minAvailable":1`},
		"Certificate/millrace-ca":                  {`"rotationPolicy":"Never"`},
		"Certificate/millrace-client-billing":      {`"millrace:client"`, `"secretName":"millrace-client-billing"`},
		"Certificate/millrace-client-prometheus":   {`"millrace:monitor"`},
		"PodMonitor/millrace-worker":               {`"release":"prometheus"`},
	} {
		for _, text := range texts {
			if !strings.Contains(objects[name], text) {
				t.Errorf("%s lacks %s: %s", name, text, objects[name])
			}
		}
	}

	for name, forbidden := range map[string]string{
		"PodTemplate/millrace-main-worker": `store-keys|millrace-ca|serviceAccountName|fsGroup`,
		"Deployment/millrace-main":         `store-keys|lake-keys`,
		"StatefulSet/millrace":             `lake-keys|share-store`,
		"Service/millrace-gossip":          `leader`,
	} {
		if found := regexp.MustCompile(forbidden).FindString(objects[name]); found != "" || objects[name] == "" {
			t.Errorf("%s is missing, or contains %q: %s", name, found, objects[name])
		}
	}
}

func TestChart_ReleasesShareNoObject(t *testing.T) {
	t.Parallel()
	_, first := renderChart(t, "millrace", fullValues)
	_, second := renderChart(t, "staging", fullValues)
	for name := range second {
		if first[name] != "" {
			t.Errorf("both releases have %s", name)
		}
	}
}

// The binary accepts the command line of each container in the chart.
func TestChart_CommandsParse(t *testing.T) {
	w := newParallelEnv(t, nil)
	_, objects := renderChart(t, "millrace", fullValues)
	for _, name := range []string{"StatefulSet/millrace", "Deployment/millrace-main"} {
		type container struct{ Command, Args []string }
		var object struct {
			Spec struct {
				Template struct {
					Spec struct{ Containers []container }
				}
			}
		}
		if err := json.Unmarshal([]byte(objects[name]), &object); err != nil {
			t.Fatal(err)
		}
		for _, c := range object.Spec.Template.Spec.Containers {
			got := w.run(slices.Concat(c.Command[1:], c.Args, []string{"--help"})...)
			w.wantSuccess(got, got.stdout)
		}
	}
}

func TestChart_RefusesUnsafeValues(t *testing.T) {
	t.Parallel()
	if out, err := runHelm(t, "{}", "template"); err == nil || !strings.Contains(out, "image is missing") {
		t.Errorf("without an image: %v\n%s", err, out)
	}
	for values, message := range map[string]string{
		`coordinator: {replicas: 2}`:                                             "must share a store",
		`coordinator: {replicas: 2, args: [--store, /tmp/store]}`:                "must share a store",
		`coordinator: {store: /tmp/store}`:                                       "/coordinator/store",
		`coordinator: {store: "s3://id:key@ops"}`:                                "contains credentials",
		`coordinator: {args: [--store=/tmp/store]}`:                              "leave out --store",
		`coordinator: {args: [--insecure]}`:                                      "leave out --insecure",
		`coordinator: {replica: 2}`:                                              "'replica' not allowed",
		"coordinator: {envFrom: [keys]}\npoolDefaults: {envFrom: [keys]}":        "also in coordinator.envFrom",
		`clients: {billing: client}`:                                             "needs certManager",
		`pod: {serviceAccountName: shared}`:                                      "leave out serviceAccountName",
		`pools: {main: {envFrom: [millrace-ca]}}`:                                "contains the CA's key",
		`pools: {main: {volumes: [{secret: {secretName: millrace-ca}}]}}`:        "contains the CA's key",
		`pools: {main: {pod: {serviceAccountName: millrace-main}}}`:              "must not use the chart's service account",
		`pod: {initContainers: [{envFrom: [{secretRef: {name: millrace-ca}}]}]}`: "contains the CA's key",
		`coordinator: {args: [--share-store]}`:                                   "leave out --share-store",
		`pools: {main: {pod: {containers: []}}}`:                                 "leave out containers",
		`pools: {main: {args: [--max=3]}}`:                                       "leave out --max",
		`pools: {main: {min: 11}}`:                                               "more than max",
		`pools: {Main: {}}`:                                                      "does not match pattern",
	} {
		if out, err := runHelm(t, "image: i\n"+values, "template", "millrace"); err == nil || !strings.Contains(out, message) {
			t.Errorf("%s: got %v, want an error with %q\n%.500s", values, err, message, out)
		}
	}
}
