// Package kubernetes runs a pool's workers as Kubernetes Jobs, and labels the leading coordinator's pod. It decides what
// a worker's Job looks like, and what its status means. Package pool decides how many workers there are, and the Helm
// chart in deploy/helm provides every other object.
package kubernetes

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/client/pool"
)

const (
	// templateLabel marks the Jobs and pods of one pool. Its value is the name of the pool's PodTemplate.
	templateLabel = "millrace/template"
	// checksumAnnotation identifies the settings with which a Job was made; see Launcher.checksum.
	checksumAnnotation = "millrace/checksum"
	// tokenFile is where the PodTemplate mounts the workers' token.
	tokenFile = "/run/millrace/token"
	// finishedJobTTLSeconds is how long the Job of an ended worker stays, with its log.
	finishedJobTTLSeconds = 300
)

// jsonObject is a JSON object.
type jsonObject = map[string]any

// Launcher starts each worker as a Job, from a PodTemplate. The template owns the Jobs, so deleting the template also
// deletes the Jobs. Launcher is also the pool's TokenStore.
type Launcher struct {
	api        *apiClient
	name       string // the name of the PodTemplate, and of the Secret for the workers' token
	workerArgs []string
}

// NewLauncher returns the launcher for the PodTemplate with this name. It fails outside a pod. workerArgs are the
// arguments that all workers share: a worker that was started with other ones is outdated.
func NewLauncher(name string, workerArgs []string) (*Launcher, error) {
	api, err := newInClusterClient()
	if err != nil {
		return nil, err
	}
	return &Launcher{api, name, workerArgs}, nil
}

// PutToken writes the token into the Secret that workers mount.
func (l *Launcher) PutToken(ctx context.Context, token string) error {
	return l.api.call(ctx, http.MethodPatch, "secrets/"+l.name, jsonObject{"data": jsonObject{"token": []byte(token)}}, nil)
}

// podTemplate is a Kubernetes PodTemplate. The pod is kept as generic JSON, so that any fields that users add are
// preserved.
type podTemplate struct {
	Metadata objectMeta
	Template struct{ Metadata, Spec jsonObject }
}

func (l *Launcher) getPodTemplate(ctx context.Context) (t podTemplate, err error) {
	t.Template.Metadata = jsonObject{} // a template may have none
	err = l.api.call(ctx, http.MethodGet, "podtemplates/"+l.name, nil, &t)
	return t, err
}

// checksum identifies the settings of the workers that the launcher would start from a template. It covers the
// arguments too, because an upgrade doesn't change the template and the pool's process at the same moment. The old
// process may thus start a worker from the new template with the old data roots.
func (l *Launcher) checksum(t podTemplate) string {
	text, _ := json.Marshal([]any{t.Template, l.workerArgs}) // can't fail: the template was decoded from JSON
	return fmt.Sprintf("%.16x", sha256.Sum256(text))
}

func (t podTemplate) setWorkerArgs(args []string) error {
	containers, _ := t.Template.Spec["containers"].([]any)
	for _, c := range containers {
		if container, _ := c.(jsonObject); container["name"] == workerContainerName {
			container["args"] = escapeArgs(args)
			return nil
		}
	}
	return fmt.Errorf("the PodTemplate %s needs a container with the name %s", t.Metadata.Name, workerContainerName)
}

// addNodeAntiAffinity makes the scheduler prefer nodes other than the given ones. It is only a preference, because a
// strict rule would block a cluster with only one node.
func (t podTemplate) addNodeAntiAffinity(nodes []string) {
	if len(nodes) == 0 {
		return
	}

	var fields []jsonObject
	for _, node := range nodes { // one requirement per node, because a field selector accepts only one value
		fields = append(fields, jsonObject{"key": "metadata.name", "operator": "NotIn", "values": []string{node}})
	}

	const preferred = "preferredDuringSchedulingIgnoredDuringExecution"
	affinity := ensureChildObject(ensureChildObject(t.Template.Spec, "affinity"), "nodeAffinity")
	terms, _ := affinity[preferred].([]any)
	affinity[preferred] = append(terms, jsonObject{"weight": 100, "preference": jsonObject{"matchFields": fields}})
}

// ensureChildObject returns the JSON object in the named field of parent. It creates the object if necessary.
func ensureChildObject(parent jsonObject, name string) jsonObject {
	if _, ok := parent[name].(jsonObject); !ok {
		parent[name] = jsonObject{}
	}
	return parent[name].(jsonObject)
}

// escapeArgs escapes a container's arguments, so that Kubernetes doesn't expand $(VARIABLE) in them.
func escapeArgs(args []string) []string {
	escaped := make([]string, len(args))
	for i, arg := range args {
		escaped[i] = strings.ReplaceAll(arg, "$", "$$")
	}
	return escaped
}

// Start creates a Job with the worker's name. The Job has no retries, because the pool itself retries failed starts,
// with exponential backoff.
func (l *Launcher) Start(ctx context.Context, w pool.Worker) error {
	t, err := l.getPodTemplate(ctx)
	if err != nil {
		return err
	}
	checksum := l.checksum(t)

	if err := t.setWorkerArgs(append([]string{"worker", "--token", tokenFile}, w.Args...)); err != nil {
		return err
	}
	t.addNodeAntiAffinity(w.HostsToAvoid)
	ensureChildObject(t.Template.Metadata, "labels")[templateLabel] = l.name

	return l.api.call(ctx, http.MethodPost, "jobs", jsonObject{
		"apiVersion": "batch/v1", "kind": "Job",
		"metadata": jsonObject{
			"name": w.Name, "labels": t.Template.Metadata["labels"],
			"annotations":     jsonObject{checksumAnnotation: checksum},
			"ownerReferences": []jsonObject{{"apiVersion": "v1", "kind": "PodTemplate", "name": t.Metadata.Name, "uid": t.Metadata.UID}},
		},
		"spec": jsonObject{
			"backoffLimit": 0, "ttlSecondsAfterFinished": finishedJobTTLSeconds,
			"template": jsonObject{"metadata": t.Template.Metadata, "spec": t.Template.Spec},
		},
	}, nil)
}

// List returns the pool's Jobs. It cancels pending Jobs that are outdated, which might otherwise wait forever
// for a wrong image or node. It also deletes Jobs whose worker has ended but whose other containers still run.
func (l *Launcher) List(ctx context.Context) ([]pool.Allocation, error) {
	workers := "?labelSelector=" + url.QueryEscape(templateLabel+"="+l.name)
	jobs, err := listObjects[job](ctx, l.api, "jobs"+workers)
	if err != nil || len(jobs) == 0 {
		return nil, err
	}
	pods, err := listObjects[pod](ctx, l.api, "pods"+workers)
	if err != nil {
		return nil, err
	}
	t, err := l.getPodTemplate(ctx)
	if err != nil {
		return nil, err
	}

	podOf := map[string]*pod{}
	for i, p := range pods {
		podOf[p.Metadata.Labels["job-name"]] = &pods[i]
	}
	slices.SortStableFunc(jobs, func(a, b job) int { return a.Metadata.CreationTimestamp.Compare(b.Metadata.CreationTimestamp) })

	checksum := l.checksum(t)
	all := make([]pool.Allocation, len(jobs))
	for i, j := range jobs {
		p := podOf[j.Metadata.Name]
		all[i] = j.toAllocation(p)
		all[i].IsOutdated = j.Metadata.Annotations[checksumAnnotation] != checksum

		if p != nil && p.outlivesWorker() {
			if err := l.deleteJob(ctx, all[i].ID); err != nil {
				return nil, err
			}
		}
		if all[i].State == pool.Pending && all[i].IsOutdated {
			if err := l.Cancel(ctx, all[i]); err != nil {
				return nil, err
			}
			all[i].State = pool.Ended
			all[i].WasRevoked = true
			all[i].Reason = "its settings changed while it was pending"
		}
	}

	l.explainMissingPod(ctx, all)
	return all, nil
}

// podForbiddenPrefix matches the prefix of a FailedCreate event's message. The prefix is removed because it names the
// pod, and so differs with each attempt.
var podForbiddenPrefix = regexp.MustCompile(`^.*?pods "[^"]*" is forbidden: `)

// explainMissingPod sets the Reason of each Job that has no pod, for example because of a quota. Kubernetes
// reports the reason only in events. All Jobs are alike, so only the events of the oldest such Job are read.
func (l *Launcher) explainMissingPod(ctx context.Context, all []pool.Allocation) {
	first := slices.IndexFunc(all, func(a pool.Allocation) bool { return a.Reason == reasonNoPod })
	if first < 0 {
		return
	}

	path := "events?fieldSelector=" + url.QueryEscape("reason=FailedCreate,involvedObject.name="+all[first].ID)
	events, _ := listObjects[statusReason](ctx, l.api, path) // the reason is optional, so ignore errors
	for i, a := range all {
		if a.Reason == reasonNoPod && len(events) > 0 {
			all[i].Reason = podForbiddenPrefix.ReplaceAllString(events[len(events)-1].Message, "")
		}
	}
}

// Cancel deletes a Job, unless its pod has started. If the worker starts during the call, it drains and exits.
func (l *Launcher) Cancel(ctx context.Context, a pool.Allocation) error {
	started, err := listObjects[pod](ctx, l.api, "pods?fieldSelector=status.phase%3DRunning&labelSelector="+url.QueryEscape("job-name="+a.ID))
	if err != nil || len(started) > 0 {
		return err
	}
	return l.deleteJob(ctx, a.ID)
}

func (l *Launcher) deleteJob(ctx context.Context, name string) error {
	// Without a propagation policy, Kubernetes would delete the Job but keep its pod.
	err := l.api.call(ctx, http.MethodDelete, "jobs/"+name+"?propagationPolicy=Background", nil, nil)
	if errors.Is(err, errNotFound) {
		return nil
	}
	return err
}
