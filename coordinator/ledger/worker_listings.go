package ledger

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// One worker lists a job's input, so the job would miss files if other workers had other files at the same path. If the
// workers that could plan a job report different identities for a data root that it reads, the job is therefore planned
// again, once for each identity. Each of these plans has a digest of the files that its worker has listed, which the
// first plan lacks because a job on a shared folder shouldn't pay for it. The job fails if two digests differ, and
// otherwise runs with the last plan. The earlier plans are discarded like those of lost attempts.
//
// If one worker's root lies inside another's, their identities can't be compared. The worker with the outer root then
// plans the job first, and reports the identity of the inner folder.
//
// Copies can't stand in for a folder that changes, so a job that writes its output or follows files in such a root fails
// at once. None of this is logged, so a new leader begins the comparison again.

// rootOnHost is one of the folders that workers have at a data root's path.
type rootOnHost struct{ path, identity string }

// folderListing is what one worker has found in a job's folder.
type folderListing struct {
	folder dataFolder
	view   fileView
	digest []byte
}

// listingComparison is the state of comparing a job's input across workers.
type listingComparison struct {
	listings []folderListing
	// planned has all roots of the workers that have planned the job, so that no folder is asked for twice. The value
	// says whether the plan had digests.
	planned map[rootOnHost]bool
	// innerIdentities has dataFolder.identitiesByOuterRoot for each folder's path.
	innerIdentities map[string]map[rootOnHost]string
	// comparesCopies means that planners are asked for digests.
	comparesCopies bool
	// awaited has the folders that the job still has to be planned on. It is empty between comparisons.
	awaited map[rootOnHost]bool
	// awaitedHost names one of the hosts with an awaited folder, for the reason why the job waits.
	awaitedHost string
	// recheckAt is the time of the latest timer that offerPlanningWhileAwaited has set.
	recheckAt model.Time
}

// wasListedOn reports whether the comparison includes the folder that a view has at a path.
func (c *listingComparison) wasListedOn(path string, view fileView) bool {
	return slices.ContainsFunc(c.listings, func(l folderListing) bool {
		return l.folder.path == path && l.view.roots[path] == view.roots[path]
	})
}

func (c *listingComparison) awaits(worker *workers.Worker) bool {
	for path, identity := range worker.DataRoots { // map order doesn't affect the answer
		if c.awaited[rootOnHost{path, identity}] {
			return true
		}
	}
	return false
}

// checkForUnlistedFolder leaves a job's planning to the workers whose folders have yet to be listed, while there are any.
func (l *Ledger) checkForUnlistedFolder(batch *batch, worker *workers.Worker) placement.Reason {
	c := &batch.stage.job.listings
	isComparing := batch.kind == model.KindPlan && len(c.awaited) > 0
	if isComparing && !c.awaits(worker) && l.hasEligibleWorker(batch, c.awaits) {
		return placement.Reason{Kind: placement.FolderAlreadyListed, Detail: c.awaitedHost}
	}
	return placement.Reason{}
}

// acceptPlanOrCompareFurther compares a worker's plan with the earlier ones, and reports whether the job may run with it.
// Otherwise it either fails the job, or has it planned on another worker.
func (l *Ledger) acceptPlanOrCompareFurther(stage *stage, worker *workers.Worker, plan *workpb.Plan) bool {
	job := stage.job
	job.setDataFolders(plan)
	if len(job.dataFolders) == 0 {
		return true
	}
	if len(stage.batches.List) == 0 { // the lease is from an earlier leader
		l.makeBatchReady(l.addBatch(stage, 0, 1))
	}
	batch := stage.batches.List[0].Value

	if problem := l.compareListings(batch, newFileView(worker), plan); problem != "" {
		l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassFatal, Reason: problem})
		return false
	}
	if len(job.listings.awaited) == 0 {
		return true
	}

	if batch.phase == batchUndecided {
		l.makeBatchReady(batch)
	}
	l.offerPlanningWhileAwaited(job)
	l.requeueJob(job)
	return false
}

// awaitedListingRecheckInterval is how soon planning goes on after the last worker with an awaited folder has become
// unavailable.
const awaitedListingRecheckInterval = time.Second

// offerPlanningWhileAwaited offers leases to all workers, now and at intervals until a job's comparison has ended.
func (l *Ledger) offerPlanningWhileAwaited(job *job) {
	l.needsOfferToAllWorkers = true
	if at := l.now.Add(awaitedListingRecheckInterval); len(job.listings.awaited) > 0 && job.listings.recheckAt <= l.now {
		job.listings.recheckAt = at
		l.setJobTimer(job, at, l.offerPlanningWhileAwaited)
	}
}

// compareListings adds a plan to its job's comparison, and updates the awaited folders. It returns why the job must
// fail, or "".
func (l *Ledger) compareListings(batch *batch, planner fileView, plan *workpb.Plan) (problem string) {
	job := batch.stage.job
	c := &job.listings
	if len(c.awaited) == 0 {
		*c = listingComparison{planned: map[rootOnHost]bool{}, innerIdentities: map[string]map[rootOnHost]string{}}
	}
	c.awaited = map[rootOnHost]bool{}
	hasDigests := slices.ContainsFunc(plan.GetDataFolders(), func(f *workpb.DataFolder) bool { return len(f.GetListingDigest()) > 0 })
	for path, identity := range planner.roots { // map order doesn't affect the answer
		root := rootOnHost{path, identity}
		c.planned[root] = c.planned[root] || hasDigests
	}

	canPlan := func(w *workers.Worker) bool { return w.IsReady() && l.checkEligibility(batch, w).Kind == placement.OK }
	for i, planned := range plan.GetDataFolders() {
		if !planned.GetIsListed() && !planned.GetMustBeShared() {
			continue
		}
		folder := c.withInnerIdentities(job.dataFolders[i], planner, planned.GetIdentity())
		views := l.distinctViews(&folder, canPlan)
		certainViews := slices.DeleteFunc(slices.Clone(views), func(v fileView) bool {
			_, isCertain := folder.identityIn(v.roots)
			return !isCertain
		})
		areDifferent := len(certainViews) > 1
		if planned.GetMustBeShared() && areDifferent {
			return fmt.Sprintf("the data root %s is a different folder on %s, so the job would write or follow files on only one of them: %s",
				displayPath(folder.path), formatHosts(certainViews), unsharedFolderAdvice)
		}

		// The planner's listing doesn't count if a step's labels keep the job away from the planner's folder.
		identity, _ := folder.identityIn(planner.roots)
		isSameFolder := func(v fileView) bool {
			other, _ := folder.identityIn(v.roots)
			return other == identity
		}
		isUsed := slices.ContainsFunc(views, isSameFolder) || len(planned.GetLabels()) == 0
		if planned.GetIsListed() && identity != "" && isUsed {
			listing := folderListing{folder, planner, planned.GetListingDigest()}
			if other, found := l.findDifferentListing(batch, listing); found {
				return fmt.Sprintf("%s have different files in the data root %s, so the job would read only some of its input: %s",
					formatHosts(sortViews([]fileView{other, planner})), displayPath(folder.path), differentFoldersAdvice)
			}
			if hasDigests {
				c.listings = append(c.listings, listing)
			}
		}

		// A planner without an identity has a network file system, which one other worker may be exporting.
		if len(views) == 1 && (identity == "" || isSameFolder(views[0])) {
			continue
		}
		c.comparesCopies = c.comparesCopies || areDifferent
		for _, view := range views {
			root := folder.rootIn(view.roots)
			if hasDigest, wasPlanned := c.planned[root]; !wasPlanned || areDifferent && !hasDigest {
				c.awaited[root] = true
				c.awaitedHost = view.displayName(planner)
			}
		}
	}
	return ""
}

// withInnerIdentities records the identity that a planner has reported for a folder inside one of its roots. It returns
// the folder with all such reports.
func (c *listingComparison) withInnerIdentities(folder dataFolder, planner fileView, reported string) dataFolder {
	_, isPlannersRoot := planner.roots[folder.path]
	if c.innerIdentities[folder.path] == nil && (isPlannersRoot || reported != "") {
		c.innerIdentities[folder.path] = map[rootOnHost]string{}
	}
	folder.identitiesByOuterRoot = c.innerIdentities[folder.path]
	if root := folder.rootIn(planner.roots); !isPlannersRoot && root.identity != "" {
		folder.identitiesByOuterRoot[root] = reported
	}
	return folder
}

const (
	differentFoldersAdvice = "mount a shared file system there and restart the workers, or select one host with --label"
	unsharedFolderAdvice   = differentFoldersAdvice + ", which sets worker_labels for the whole job; a step's labels are not enough"
)

// findDifferentListing returns the view of a worker that has another folder at a listing's path, and has found either
// other files there, or none.
func (l *Ledger) findDifferentListing(batch *batch, listing folderListing) (fileView, bool) {
	job := batch.stage.job
	folder := listing.folder
	listed, _ := folder.identityIn(listing.view.roots)
	isOtherFolder := func(identity string) bool { return identity != "" && identity != listed }
	for _, other := range job.listings.listings {
		identity, _ := folder.identityIn(other.view.roots)
		isSameUse := other.folder.path == folder.path && maps.Equal(other.folder.labels, folder.labels)
		hasOtherFiles := len(listing.digest) > 0 && !bytes.Equal(other.digest, listing.digest)
		if isSameUse && isOtherFolder(identity) && hasOtherFiles {
			return other.view, true
		}
	}

	for _, failed := range batch.ineligibilities {
		worker := l.fleet.Get(failed.worker)
		foundNothing := note.InputNotFound.FindIn(failed.causes) != nil
		if !foundNothing || worker == nil || !isOtherFolder(folder.identityOn(worker)) {
			continue
		}
		if view := newFileView(worker); job.maySeeDifferentFiles(view, listing.view) {
			return view, true
		}
	}
	return fileView{}, false
}
