package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Workers may have different folders at the same path, and worker_listings.go keeps a job from running on them if that
// would change its result. This file has the two kinds of evidence, and the notes about them:
//
//  1. Two workers report different identities for a data root.
//  2. One worker lacks a file, and another worker then succeeds. This finds a single host without its mount, which the
//     identities can't tell from the host that exports the folder. The job gets a warning, which is logged, so that it
//     outlasts the job, its workers and the leader.

const (
	// maxWarningsPerKind limits a job's warnings about hosts that were passed over, and the data roots that
	// DataRootNotes reports.
	maxWarningsPerKind = 5
	// passedOverDisplayPeriod is how long a worker's view shows that it was passed over.
	passedOverDisplayPeriod = time.Hour
)

// fileView describes which files a worker sees. It is a copy, so it stays valid after the worker has left or restarted.
type fileView struct {
	worker model.WorkerID
	host   string
	roots  map[string]string // see workers.Hello.DataRoots
}

func newFileView(worker *workers.Worker) fileView {
	return fileView{worker: worker.ID, host: cmp.Or(worker.Host, string(worker.ID)), roots: worker.DataRoots}
}

// displayName returns the name of the view's host. It adds the worker's name if the host alone would be ambiguous.
func (v fileView) displayName(others ...fileView) string {
	if slices.ContainsFunc(others, func(other fileView) bool { return other.host == v.host && other.worker != v.worker }) {
		return fmt.Sprintf("%s (worker %s)", v.host, v.worker)
	}
	return v.host
}

// serves reports whether one of the view's data roots contains the folder, or lies inside it.
func (v fileView) serves(folder string) bool {
	for root := range v.roots {
		if protocol.FolderContains(root, folder) || protocol.FolderContains(folder, root) {
			return true
		}
	}
	return false
}

// dataFolder is a folder that a live job uses.
type dataFolder struct {
	path   string
	labels map[string]string // a worker needs these labels to use the folder for this job
	// identitiesByOuterRoot has the folder's identity inside the roots that contain it, as far as planners have reported
	// it. If the map is nil, the folder is no worker's root, and so it has no identity.
	identitiesByOuterRoot map[rootOnHost]string
}

// rootIn returns the root through which a worker with the given roots reaches the folder.
func (f *dataFolder) rootIn(roots map[string]string) (found rootOnHost) {
	for path, identity := range roots { // map order doesn't affect the answer
		reaches := path == f.path || f.identitiesByOuterRoot != nil && protocol.FolderContains(path, f.path)
		if reaches && len(path) > len(found.path) {
			found = rootOnHost{path, identity}
		}
	}
	return found
}

// identityIn returns the folder's identity for a worker with the given roots, or "" if it has none. Until a planner has
// looked inside an outer root, that root's identity stands in, and isCertain is false.
func (f *dataFolder) identityIn(roots map[string]string) (identity string, isCertain bool) {
	root := f.rootIn(roots)
	if identity, isReported := f.identitiesByOuterRoot[root]; isReported {
		return identity, true
	}
	return root.identity, root.path == f.path
}

// identityOn returns the identity of the folder on a worker. It returns "" if the identity is unknown, or if the worker
// can't use the folder for this job.
func (f *dataFolder) identityOn(worker *workers.Worker) string {
	identity, _ := f.identityIn(worker.DataRoots)
	if identity == "" || !worker.IsAttached || !resources.ContainsLabels(worker.Labels, f.labels) {
		return ""
	}
	return identity
}

// nestedDataRoots returns the value of Lease.nested_data_roots for a worker.
func (l *Ledger) nestedDataRoots(planner *workers.Worker) []string {
	nested := map[string]bool{}
	for worker := range l.loadsByWorker { // map order doesn't affect the answer
		for path := range worker.DataRoots { // map order doesn't affect the answer
			if _, isOwnRoot := planner.DataRoots[path]; isOwnRoot {
				continue
			}
			for outer := range planner.DataRoots { // map order doesn't affect the answer
				if protocol.FolderContains(outer, path) {
					nested[path] = true
				}
			}
		}
	}
	return slices.Sorted(maps.Keys(nested))
}

// distinctViews returns one view for each identity that the folder has on the accepted workers, sorted by worker.
func (l *Ledger) distinctViews(f *dataFolder, accept func(*workers.Worker) bool) []fileView {
	byIdentity := map[string]fileView{}
	for worker := range l.loadsByWorker { // map order doesn't affect the answer
		identity := f.identityOn(worker)
		known, isKnown := byIdentity[identity]
		sortsFirst := !isKnown || worker.ID < known.worker
		if identity != "" && sortsFirst && accept(worker) {
			byIdentity[identity] = newFileView(worker)
		}
	}
	return sortViews(slices.Collect(maps.Values(byIdentity)))
}

// sortViews sorts views by worker, and returns them.
func sortViews(views []fileView) []fileView {
	slices.SortFunc(views, func(a, b fileView) int { return cmp.Compare(a.worker, b.worker) })
	return views
}

// setDataFolders records the folders that a job's plan uses. The plan may be nil.
func (j *job) setDataFolders(plan *workpb.Plan) {
	j.dataFolders = nil
	for _, planned := range plan.GetDataFolders() {
		labels := resources.MergeLabels(planned.GetLabels(), j.Settings.RequiredLabels)
		j.dataFolders = append(j.dataFolders, dataFolder{path: planned.GetPath(), labels: labels})
	}
}

// DataRootNotes describes the data roots that are not the same folder on all attached workers. It ignores labels,
// because only a job can say which workers it allows.
func (l *Ledger) DataRootNotes() (notes []*pb.Note) {
	firstIdentities := map[string]string{}
	differing := map[string]bool{}
	for worker := range l.loadsByWorker { // map order doesn't affect the answer
		for root, identity := range worker.DataRoots {
			if identity == "" || !worker.IsAttached {
				continue
			}
			firstIdentities[root] = cmp.Or(firstIdentities[root], identity)
			if firstIdentities[root] != identity {
				differing[root] = true
			}
		}
	}

	for _, root := range slices.Sorted(maps.Keys(differing))[:min(len(differing), maxWarningsPerKind)] {
		views := l.distinctViews(&dataFolder{path: root}, func(*workers.Worker) bool { return true })
		notes = append(notes, note.SeparateDataRoot.New("root", displayPath(root), "hosts", formatHosts(views)))
	}
	return notes
}

// formatHosts names the hosts of two or more views.
func formatHosts(views []fileView) string {
	listed := views[:min(len(views), maxListedInMessage)]
	var names []string
	for _, view := range listed {
		names = append(names, view.displayName(listed...))
	}
	if more := len(views) - len(listed); more > 0 {
		names = append(names, fmt.Sprintf("%d more", more))
	}

	last := len(names) - 1
	return strings.Join(names[:last], ", ") + " and " + names[last]
}

func displayPath(path string) string { return protocol.Truncate(path, protocol.MaxReasonBytes) }

// viewIfFilesAreMissing returns the worker's view if a failure shows that the worker lacks an input file or the marker
// in the output folder. Otherwise it returns nil.
func viewIfFilesAreMissing(worker *workers.Worker, class model.OutcomeClass, failure *pb.Failure) *fileView {
	if class != model.ClassInputMissing && !note.OutputUnreachable.Caused(failure) {
		return nil
	}
	view := newFileView(worker)
	return &view
}

// warnOfPassedOverWorkers is called when a worker has succeeded, and warns about the workers in the list that lacked
// files for the same work.
func (l *Ledger) warnOfPassedOverWorkers(job *job, list ineligibilityList, successful *workers.Worker) {
	for i := range list {
		failed := list[i].missingFilesView
		if failed == nil {
			continue
		}
		list[i].missingFilesView = nil
		other := newFileView(successful)
		if !job.maySeeDifferentFiles(*failed, other) {
			continue
		}

		if worker := l.fleet.Get(failed.worker); worker != nil && worker.Incarnation == list[i].incarnation {
			worker.PassedOverFor = other.displayName(*failed)
			worker.PassedOverAt = l.now
		}
		warning := note.HostPassedOver.New("host", failed.displayName(other), "other", other.displayName(*failed), "reason", list[i].reason)
		l.warnOncePerHost(job, warning)
	}
}

// maySeeDifferentFiles reports whether different folders can explain why only one of two workers has found a job's
// files. They can't if the folders are known to be the same, as when a file appeared between the two attempts, or to be
// copies whose files differ only in their times. Nor is it a surprise if the operator has not given the failed worker
// access to the folders.
func (j *job) maySeeDifferentFiles(failed, successful fileView) bool {
	isDenied := func(f dataFolder) bool { return !failed.serves(f.path) }
	mayDiffer := func(f dataFolder) bool {
		areCopies := j.listings.wasListedOn(f.path, failed) && j.listings.wasListedOn(f.path, successful)
		return !areCopies && (failed.roots[f.path] == "" || failed.roots[f.path] != successful.roots[f.path])
	}
	if failed.worker == successful.worker || slices.ContainsFunc(j.dataFolders, isDenied) {
		return false
	}
	return slices.ContainsFunc(j.dataFolders, mayDiffer)
}

// warnOncePerHost logs a warning, unless the job has one of that kind about the same host, or has too many.
func (l *Ledger) warnOncePerHost(job *job, warning *pb.Note) {
	sameKind := slices.DeleteFunc(slices.Clone(job.Warnings), func(w *pb.Note) bool { return w.Kind != warning.Kind })
	isSameHost := func(w *pb.Note) bool { return w.Values["host"] == warning.Values["host"] }
	if len(sameKind) < maxWarningsPerKind && !slices.ContainsFunc(sameKind, isSameHost) {
		l.logFact(&facts.JobWarned{Job: uint64(job.ID), Warning: warning})
		l.notifyJobChanged(job.ID)
	}
}
