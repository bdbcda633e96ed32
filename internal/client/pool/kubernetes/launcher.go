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
	// templateVersionAnnotation holds the version of the PodTemplate from which a Job was made.
	templateVersionAnnotation = "millrace/template-version"
	// finishedJobTTLSeconds is how long the Job of an ended worker stays, with its log.
	finishedJobTTLSeconds = 300
)

// jsonObject is a JSON object.
type jsonObject = map[string]any

// Launcher starts each worker as a Job, from the PodTemplate in the manifests. The template owns the Jobs, so
// deleting the template also deletes the Jobs. Launcher is also the pool's TokenStore.
type Launcher struct {
	api  *apiClient
	name string // see Manifests.Name
}

// NewLauncher returns the launcher for the manifests with this name. It fails outside a pod.
func NewLauncher(name string) (*Launcher, error) {
	api, err := newInClusterClient()
	if err != nil {
		return nil, err
	}
	return &Launcher{api, name}, nil
}

// ServiceHost returns the host name of the coordinator's Service. It stays the same when the pod is replaced.
func (l *Launcher) ServiceHost() string { return l.name + "." + l.api.namespace + ".svc" }

// PutToken writes the token into the Secret that workers mount.
func (l *Launcher) PutToken(ctx context.Context, token string) error {
	return l.api.call(ctx, http.MethodPatch, "secrets/"+l.name+"-worker", jsonObject{"data": jsonObject{"token": []byte(token)}}, nil)
}

// podTemplate is a Kubernetes PodTemplate. The pod is kept as generic JSON, so that any fields that users add are
// preserved.
type podTemplate struct {
	Metadata objectMeta
	Template struct{ Metadata, Spec jsonObject }
}

func (l *Launcher) getPodTemplate(ctx context.Context) (t podTemplate, err error) {
	err = l.api.call(ctx, http.MethodGet, "podtemplates/"+l.name+"-worker", nil, &t)
	return t, err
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
	if err := t.setWorkerArgs(append([]string{"worker", "--token", TokenFile}, w.Args...)); err != nil {
		return err
	}
	t.addNodeAntiAffinity(w.HostsToAvoid)

	return l.api.call(ctx, http.MethodPost, "jobs", jsonObject{
		"apiVersion": "batch/v1", "kind": "Job",
		"metadata": jsonObject{
			"name": w.Name, "labels": t.Template.Metadata["labels"],
			"annotations":     jsonObject{templateVersionAnnotation: t.Metadata.ResourceVersion},
			"ownerReferences": []jsonObject{{"apiVersion": "v1", "kind": "PodTemplate", "name": t.Metadata.Name, "uid": t.Metadata.UID}},
		},
		"spec": jsonObject{
			"backoffLimit": 0, "ttlSecondsAfterFinished": finishedJobTTLSeconds,
			"template": jsonObject{"metadata": t.Template.Metadata, "spec": t.Template.Spec},
		},
	}, nil)
}

// List returns the pool's Jobs. It cancels pending Jobs from an older template, which might otherwise wait forever
// for a wrong image or node. It also deletes Jobs whose worker has ended but whose other containers still run.
func (l *Launcher) List(ctx context.Context) ([]pool.Allocation, error) {
	workers := "?labelSelector=" + url.QueryEscape("app.kubernetes.io/component=worker,app.kubernetes.io/instance="+l.name)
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

	all := make([]pool.Allocation, len(jobs))
	for i, j := range jobs {
		p := podOf[j.Metadata.Name]
		all[i] = j.toAllocation(p)

		if p != nil && p.outlivesWorker() {
			if err := l.deleteJob(ctx, all[i].ID); err != nil {
				return nil, err
			}
		}
		isOutdated := j.Metadata.Annotations[templateVersionAnnotation] != t.Metadata.ResourceVersion
		if all[i].State == pool.Pending && isOutdated {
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
