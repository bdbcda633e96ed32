package kubernetes

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"

	"github.com/millrace/millrace/internal/tests/must"
)

// podLabelsAndPorts is the part of a pod's template by which Prometheus finds the pod.
type podLabelsAndPorts struct {
	Metadata struct{ Labels map[string]string }
	Spec     struct {
		Containers []struct{ Ports []struct{ Name string } }
	}
}

// manifest has the fields of a PodTemplate, a StatefulSet or a PodMonitor.
type manifest struct {
	Kind     string
	Template podLabelsAndPorts
	Spec     struct {
		Template podLabelsAndPorts
		Selector struct {
			MatchLabels map[string]string `yaml:"matchLabels"`
		}
		Endpoints []struct{ Port string } `yaml:"podMetricsEndpoints"`
	}
}

func decodeByKind(t *testing.T, documents string) map[string][]manifest {
	byKind := map[string][]manifest{}
	for document := range strings.SplitSeq(documents, "\n---\n") {
		var m manifest
		must.OK(t, yaml.Unmarshal([]byte(document), &m))
		byKind[m.Kind] = append(byKind[m.Kind], m)
	}
	return byKind
}

func TestPodMonitors_SelectMetricsPortsOfPods(t *testing.T) {
	var text strings.Builder
	must.OK(t, Manifests{Name: "millrace", Image: "image", Coordinator: true}.Write(&text))
	cluster := decodeByKind(t, text.String())
	monitors := decodeByKind(t, string(must.Get(os.ReadFile("../../../../deploy/prometheus/podmonitors.yaml"))))["PodMonitor"]

	for i, pod := range []podLabelsAndPorts{cluster["StatefulSet"][0].Spec.Template, cluster["PodTemplate"][0].Template} {
		monitor := monitors[i].Spec
		if len(monitor.Selector.MatchLabels) == 0 {
			t.Errorf("monitor %d selects every pod", i)
		}
		for label, want := range monitor.Selector.MatchLabels {
			if got := pod.Metadata.Labels[label]; got != want {
				t.Errorf("monitor %d selects %s=%s, but its pod has %q", i, label, want, got)
			}
		}
		port := monitor.Endpoints[0].Port
		if !slices.Contains(pod.Spec.Containers[0].Ports, struct{ Name string }{port}) {
			t.Errorf("monitor %d reads the port %q, which its pod lacks", i, port)
		}
	}
}
