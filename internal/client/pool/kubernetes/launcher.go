// Package kubernetes runs a pool's workers as Kubernetes Jobs, and writes the manifests of the pod that runs
// the pool. It decides what the objects look like, and what their status means. Package pool decides how many
// workers there are.
package kubernetes

import (
	"context"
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
	// versionAnnotation has the version of the PodTemplate from which a Job was made.
	versionAnnotation = "millrace/template-version"
	// keepEndedSeconds is how long the Job of an ended worker stays, with its log.
	keepEndedSeconds = 300
)

// object is a JSON object.
type object = map[string]any

// Launcher starts each worker as a Job, from the PodTemplate in the manifests. The template owns the Jobs, so
// deleting the template also deletes the Jobs. Launcher is also the pool's TokenPlace.
type Launcher struct {
	api  *client
	name string // see Manifests.Name
}

// NewLauncher returns the launcher for the manifests with this name. It fails outside a pod.
func NewLauncher(name string) (*Launcher, error) {
	api, err := podClient()
	if err != nil {
		return nil, err
	}
	return &Launcher{api, name}, nil
}

// ServiceHost returns the host name of the coordinator's Service. It stays the same when the pod is replaced.
func (l *Launcher) ServiceHost() string { return l.name + "." + l.api.namespace + ".svc" }

// PutToken writes the token into the Secret that workers mount.
func (l *Launcher) PutToken(ctx context.Context, token string) error {
	return l.api.call(ctx, http.MethodPatch, "secrets/"+l.name+"-worker", object{"data": object{"token": []byte(token)}}, nil)
}

// podTemplate is a Kubernetes PodTemplate. The pod is kept as generic JSON, so that any fields that users add are
// preserved.
type podTemplate struct {
	Metadata metadata
	Template struct{ Metadata, Spec object }
}

func (l *Launcher) template(ctx context.Context) (t podTemplate, err error) {
	err = l.api.call(ctx, http.MethodGet, "podtemplates/"+l.name+"-worker", nil, &t)
	return t, err
}

func (t podTemplate) setArgs(args []string) error {
	containers, _ := t.Template.Spec["containers"].([]any)
	for _, c := range containers {
		if container, _ := c.(object); container["name"] == workerContainer {
			container["args"] = literal(args)
			return nil
		}
	}
	return fmt.Errorf("the PodTemplate %s needs a container with the name %s", t.Metadata.Name, workerContainer)
}

// avoid makes the scheduler prefer nodes other than the given ones. It is only a preference, because a strict rule
// would block a cluster with only one node.
func (t podTemplate) avoid(nodes []string) {
	if len(nodes) == 0 {
		return
	}
	var fields []object
	for _, node := range nodes { // one requirement per node, because a field selector accepts only one value
		fields = append(fields, object{"key": "metadata.name", "operator": "NotIn", "values": []string{node}})
	}
	const preferred = "preferredDuringSchedulingIgnoredDuringExecution"
	affinity := child(child(t.Template.Spec, "affinity"), "nodeAffinity")
	terms, _ := affinity[preferred].([]any)
	affinity[preferred] = append(terms, object{"weight": 100, "preference": object{"matchFields": fields}})
}

// child returns the JSON object in the named field of parent. It creates the object if necessary.
func child(parent object, name string) object {
	if _, ok := parent[name].(object); !ok {
		parent[name] = object{}
	}
	return parent[name].(object)
}

// literal escapes a container's arguments, so that Kubernetes doesn't expand $(VARIABLE) in them.
func literal(args []string) []string {
	escaped := make([]string, len(args))
	for i, arg := range args {
		escaped[i] = strings.ReplaceAll(arg, "$", "$$")
	}
	return escaped
}

// Start creates a Job with the worker's name. The Job has no retries, because the pool itself retries failed
// starts, with pauses.
func (l *Launcher) Start(ctx context.Context, w pool.Worker) error {
	t, err := l.template(ctx)
	if err != nil {
		return err
	}
	if err := t.setArgs(append([]string{"worker", "--token", TokenFile}, w.Args...)); err != nil {
		return err
	}
	t.avoid(w.Avoid)
	return l.api.call(ctx, http.MethodPost, "jobs", object{
		"apiVersion": "batch/v1", "kind": "Job",
		"metadata": object{
			"name": w.Name, "labels": t.Template.Metadata["labels"],
			"annotations":     object{versionAnnotation: t.Metadata.ResourceVersion},
			"ownerReferences": []object{{"apiVersion": "v1", "kind": "PodTemplate", "name": t.Metadata.Name, "uid": t.Metadata.UID}},
		},
		"spec": object{
			"backoffLimit": 0, "ttlSecondsAfterFinished": keepEndedSeconds,
			"template": object{"metadata": t.Template.Metadata, "spec": t.Template.Spec},
		},
	}, nil)
}

// List returns the pool's Jobs. It cancels pending Jobs from an older template, which might otherwise wait forever
// for a wrong image or node. It also deletes Jobs whose worker has ended but whose other containers still run.
func (l *Launcher) List(ctx context.Context) ([]pool.Allocation, error) {
	workers := "?labelSelector=" + url.QueryEscape("app.kubernetes.io/component=worker,app.kubernetes.io/instance="+l.name)
	jobs, err := list[job](ctx, l.api, "jobs"+workers)
	if err != nil || len(jobs) == 0 {
		return nil, err
	}
	pods, err := list[pod](ctx, l.api, "pods"+workers)
	if err != nil {
		return nil, err
	}
	t, err := l.template(ctx)
	if err != nil {
		return nil, err
	}
	podOf := map[string]*pod{}
	for i, p := range pods {
		podOf[p.Metadata.Labels["job-name"]] = &pods[i]
	}
	slices.SortStableFunc(jobs, func(a, b job) int { return a.Metadata.CreationTimestamp.Compare(b.Metadata.CreationTimestamp) })
	all := make([]pool.Allocation, len(jobs))
	for i, j := range jobs {
		p := podOf[j.Metadata.Name]
		all[i] = j.allocation(p)
		if p != nil && p.outlivesWorker() {
			if err := l.deleteJob(ctx, all[i].ID); err != nil {
				return nil, err
			}
		}
		if all[i].State == pool.Pending && j.Metadata.Annotations[versionAnnotation] != t.Metadata.ResourceVersion {
			if err := l.Cancel(ctx, all[i]); err != nil {
				return nil, err
			}
			all[i].State = pool.Ended
			all[i].Reason = "the PodTemplate changed while it was pending"
		}
	}
	l.explainMissingPod(ctx, all)
	return all, nil
}

// refusedPod matches the prefix of a FailedCreate event's message. The prefix is removed because it names the pod,
// and so differs with each try.
var refusedPod = regexp.MustCompile(`^.*?pods "[^"]*" is forbidden: `)

// explainMissingPod sets the Reason of each Job that has no pod, for example because of a quota. Kubernetes
// reports the reason only in events. All Jobs are alike, so only the events of the oldest such Job are read.
func (l *Launcher) explainMissingPod(ctx context.Context, all []pool.Allocation) {
	first := slices.IndexFunc(all, func(a pool.Allocation) bool { return a.Reason == noPod })
	if first < 0 {
		return
	}
	path := "events?fieldSelector=" + url.QueryEscape("reason=FailedCreate,involvedObject.name="+all[first].ID)
	events, _ := list[cause](ctx, l.api, path) // the reason is optional, so ignore errors
	for i, a := range all {
		if a.Reason == noPod && len(events) > 0 {
			all[i].Reason = refusedPod.ReplaceAllString(events[len(events)-1].Message, "")
		}
	}
}

// Cancel deletes a Job, unless its pod has started. If the worker starts during the call, it drains and exits.
func (l *Launcher) Cancel(ctx context.Context, a pool.Allocation) error {
	started, err := list[pod](ctx, l.api, "pods?fieldSelector=status.phase%3DRunning&labelSelector="+url.QueryEscape("job-name="+a.ID))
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
