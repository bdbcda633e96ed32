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

// One worker lists a job's input, and any worker may write its output, so a job silently misses data if its workers
// have different folders at the same path. This file warns about that. It never refuses a job, because identical copies
// are legitimate. There are two kinds of evidence:
//
//  1. Two workers report different identities for a data root that the job's plan uses. All attached workers are
//     compared when the job is planned, and each later worker when it attaches. Cordoned workers count, because they
//     may hold the output of earlier jobs.
//  2. One worker lacks a file, and another worker then succeeds. This finds a single host without its mount, which the
//     identities can't tell from the host that exports the folder.
//
// Warnings are logged, so that they outlast the job, its workers and the leader.

const (
	// maxWarningsPerKind limits a job's warnings about data roots, and separately those about hosts that were passed
	// over. It also limits the data roots that DataRootNotes reports.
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
	contains := func(outer, inner string) bool {
		return strings.HasPrefix(inner+"/", strings.TrimSuffix(outer, "/")+"/")
	}
	for root := range v.roots {
		if contains(root, folder) || contains(folder, root) {
			return true
		}
	}
	return false
}

// dataFolder is a folder that a live job uses.
type dataFolder struct {
	path   string
	labels map[string]string // a worker needs these labels to use the folder for this job
	// reference is the view with which new workers are compared, so that an attach costs one comparison for each job.
	// It is the zero value until a worker has reported an identity for the folder.
	reference fileView
}

// identityOn returns the identity of the folder on a worker. It returns "" if the identity is unknown, or if the worker
// can't use the folder for this job.
func (f *dataFolder) identityOn(worker *workers.Worker) string {
	identity := worker.DataRoots[f.path]
	if identity == "" || !worker.IsAttached || !resources.ContainsLabels(worker.Labels, f.labels) {
		return ""
	}
	return identity
}

// distinctViews returns one view for each identity that the folder has on the attached workers and in its reference,
// sorted by worker.
func (l *Ledger) distinctViews(f *dataFolder) []fileView {
	byIdentity := map[string]fileView{}
	if identity := f.reference.roots[f.path]; identity != "" {
		byIdentity[identity] = f.reference
	}
	for worker := range l.loadsByWorker { // map order doesn't affect the answer
		identity := f.identityOn(worker)
		if known, isKnown := byIdentity[identity]; identity != "" && (!isKnown || worker.ID < known.worker) {
			byIdentity[identity] = newFileView(worker)
		}
	}
	return slices.SortedFunc(maps.Values(byIdentity), func(a, b fileView) int {
		return cmp.Or(cmp.Compare(a.worker, b.worker), cmp.Compare(a.host, b.host))
	})
}

// watchDataFolders records the folders that a job's plan uses, and compares them on the attached workers. The plan may
// be nil.
func (l *Ledger) watchDataFolders(job *job, plan *workpb.Plan) {
	job.dataFolders = nil
	for _, planned := range plan.GetDataFolders() {
		folder := dataFolder{path: planned.GetPath(), labels: resources.MergeLabels(planned.GetLabels(), job.Settings.RequiredLabels)}
		views := l.distinctViews(&folder)
		if len(views) > 0 {
			folder.reference = views[0]
		}
		job.dataFolders = append(job.dataFolders, folder)
		if len(views) > 1 {
			l.warnOnce(job, newDataRootNote(note.DifferentFolders, folder.path, views), "root")
		}
	}
}

// compareDataRootsWithLiveJobs warns the live jobs for which a newly attached worker has a different folder.
func (l *Ledger) compareDataRootsWithLiveJobs(worker *workers.Worker) {
	if len(worker.DataRoots) == 0 {
		return
	}

	view := newFileView(worker)
	warningsByJob := map[model.JobID][]*pb.Note{}
	for id, job := range l.liveJobs { // the warnings are sorted below
		for i := range job.dataFolders {
			folder := &job.dataFolders[i]
			identity := folder.identityOn(worker)
			switch expected := folder.reference.roots[folder.path]; {
			case identity == "" || identity == expected:
			case expected == "" || l.mayHaveRebooted(folder, view):
				folder.reference = view
			case job.acceptsWarning(note.DifferentFolders.Name, "root", displayPath(folder.path)):
				warning := newDataRootNote(note.DifferentFolders, folder.path, []fileView{folder.reference, view})
				warningsByJob[id] = append(warningsByJob[id], warning)
			}
		}
	}

	for _, id := range slices.Sorted(maps.Keys(warningsByJob)) {
		for _, warning := range warningsByJob[id] {
			l.warnOnce(l.liveJobs[id], warning, "root")
		}
	}
}

// mayHaveRebooted reports whether a new view may come from the same host as a folder's reference, after a reboot. A
// reboot changes the identities of a host's folders, so the two can't be compared.
func (l *Ledger) mayHaveRebooted(f *dataFolder, view fileView) bool {
	if f.reference.host != view.host {
		return false
	}
	earlier := l.fleet.Get(f.reference.worker)
	return earlier == nil || f.identityOn(earlier) != f.reference.roots[f.path]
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
		notes = append(notes, newDataRootNote(note.SeparateDataRoot, root, l.distinctViews(&dataFolder{path: root})))
	}
	return notes
}

// newDataRootNote returns a note that names a data root, and the hosts of two or more views that disagree about it.
func newDataRootNote(kind *note.Kind, root string, views []fileView) *pb.Note {
	listed := views[:min(len(views), maxListedInMessage)]
	var names []string
	for _, view := range listed {
		names = append(names, view.displayName(listed...))
	}
	if more := len(views) - len(listed); more > 0 {
		names = append(names, fmt.Sprintf("%d more", more))
	}

	last := len(names) - 1
	return kind.New("root", displayPath(root), "hosts", strings.Join(names[:last], ", ")+" and "+names[last])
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
		l.warnOnce(job, warning, "host")
	}
}

// maySeeDifferentFiles reports whether different folders can explain why only one of two workers has found a job's
// files. They can't if the folders are known to be the same, as when a file appeared between the two attempts. Nor is it
// a surprise if the operator has not given the failed worker access to the folders.
func (j *job) maySeeDifferentFiles(failed, successful fileView) bool {
	isDenied := func(f dataFolder) bool { return !failed.serves(f.path) }
	mayDiffer := func(f dataFolder) bool {
		return failed.roots[f.path] == "" || failed.roots[f.path] != successful.roots[f.path]
	}
	if failed.worker == successful.worker || slices.ContainsFunc(j.dataFolders, isDenied) {
		return false
	}
	return slices.ContainsFunc(j.dataFolders, mayDiffer)
}

// warnOnce logs a warning, unless the job already has one of that kind with the same value of the given name.
func (l *Ledger) warnOnce(job *job, warning *pb.Note, name string) {
	if job.acceptsWarning(warning.Kind, name, warning.Values[name]) {
		l.logFact(&facts.JobWarned{Job: uint64(job.ID), Warning: warning})
		l.notifyJobChanged(job.ID)
	}
}

// acceptsWarning reports whether the job has room for another warning of a kind, and has none with the given value.
func (j *job) acceptsWarning(kind, name, value string) bool {
	count := 0
	for _, warning := range j.Warnings {
		if warning.Kind != kind {
			continue
		}
		if warning.Values[name] == value {
			return false
		}
		count++
	}
	return count < maxWarningsPerKind
}
