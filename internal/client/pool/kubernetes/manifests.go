package kubernetes

import (
	_ "embed"
	"encoding/json"
	"io"
	"maps"
	"slices"
	"strings"
	"text/template"
	"time"
)

// The paths in manifests.yaml.
const (
	// DataFolder is where workers mount Manifests.DataClaim.
	DataFolder = "/data"
	// TokenFile holds a worker's token. In the pod of a pool without a coordinator, it holds the
	// operator's token from the Secret NAME-login.
	TokenFile = "/run/millrace/token"
)

// Manifests describes the Kubernetes objects of one pool. The manifests contain no generated keys, so the same
// settings always give the same text. They name no namespace, so kubectl chooses the namespace.
type Manifests struct {
	// Name is the name of the StatefulSet and its Service, and the start of the other objects' names.
	Name  string
	Image string
	// Args are the arguments of the millrace command in the pool's pod.
	Args []string
	// Coordinator means that the pool's pod also runs the coordinator.
	Coordinator bool
	// BucketStore means that the coordinator's store is in a bucket, so the coordinator also needs the variables
	// of EnvFrom.
	BucketStore bool

	// Resources are each worker's requests and limits, such as "cpu": "2".
	Resources map[string]string
	// EnvFrom names Secrets whose entries become the workers' environment variables.
	EnvFrom []string
	// ServiceAccount and DataClaim name user-provided objects for the workers. They may be empty.
	ServiceAccount, DataClaim string
	// DrainTimeout is the workers' --drain-within.
	DrainTimeout time.Duration
}

// GraceSeconds is the time that a deleted worker gets before it is killed. It covers the drain time,
// and then the exit handlers of idle processes.
func (m Manifests) GraceSeconds() int { return int(m.DrainTimeout.Seconds()) + 45 }

// Devices returns the names of the device resources in m.Resources, such as nvidia.com/gpu. Nodes with such a
// device usually have a taint of the same name.
func (m Manifests) Devices() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(m.Resources)), func(name string) bool { return !strings.Contains(name, "/") })
}

//go:embed manifests.yaml
var manifestsTemplate string

// Write writes the manifests as YAML.
func (m Manifests) Write(w io.Writer) error {
	quote := func(value any) (string, error) {
		text, err := json.Marshal(value)
		return string(text), err
	}
	m.Args = escapeArgs(m.Args)
	return template.Must(template.New("").Funcs(template.FuncMap{"quote": quote}).Parse(manifestsTemplate)).Execute(w, m)
}
