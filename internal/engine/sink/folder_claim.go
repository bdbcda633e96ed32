package sink

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file orders the commits of jobs that write to one folder at the same time. A commit list is only correct for
// the folder that PlanCommit saw. If two jobs replace a partition, and each lists it before the other has committed,
// neither removes the other's file. A lock would prevent that, but a killed process would never release it. So a commit
// takes a claim, which is a lock that any other commit may revoke:
//
//  1. The commit creates a claim in its own staging folder.
//  2. It revokes the conflicting claims of other jobs, and finishes the conflicting commits that are decided.
//  3. It checks the folder, and chooses the files to remove again.
//  4. It decides the claim, by turning it into the commit intent. This is one atomic step, which fails if the claim has
//     been revoked. The commit then starts over after a random pause.
//
// Of two conflicting commits, the one that creates its claim later finds the other's claim or intent in step 2. So if
// step 4 succeeds, no conflicting commit has changed the folder since step 2, and commits take effect in the order in
// which they were decided. Revoking costs the other job only a repetition, so nobody needs to know whether that job is
// still alive. Commits that only add numbered files don't conflict with each other, and their claims are called shared.
// All other claims are exclusive.

const (
	claimsDirName        = "commit-claims" // in the staging folder, beside reservedNamesDirName
	sharedClaimPrefix    = "shared-"
	exclusiveClaimPrefix = "exclusive-"

	// maxClaimAttempts is how often a commit starts over before it fails.
	maxClaimAttempts = 40
	// yieldingClaimAttempts is how often a shared claim gives way to an exclusive one before it revokes that one.
	// Otherwise, frequent appends would starve a job that needs long to list the folder.
	yieldingClaimAttempts = 7
	// maxClaimPause limits the exponential backoff between attempts.
	maxClaimPause = 30 * time.Second
)

// errClaimContended means that an attempt has lost against another commit's claim.
var errClaimContended = errors.New("another commit has claimed the folder")

// claimFolder is the set of operations that ordering commits needs, on a file system or in a bucket.
type claimFolder interface {
	commitFinisher
	// createClaim creates a claim of this job. The function decide turns the claim into the given intent, and returns
	// errClaimContended if the claim has been revoked. The caller must call either decide or release.
	createClaim(ctx context.Context, name string) (decide func(intent []byte) error, release func(), _ error)
	// listOpenClaims lists a job's claims that are neither decided nor revoked.
	listOpenClaims(ctx context.Context, job string) ([]string, error)
	// revokeClaim revokes a job's claim, and reports whether it was still open.
	revokeClaim(ctx context.Context, job, name string) (bool, error)
	// readDecidedList returns the list in this job's intent. If there is none, the error matches fs.ErrNotExist.
	readDecidedList(ctx context.Context) (*workpb.CommitList, error)
	// finishConflictingCommits finishes the decided commits of those other jobs that this commit must not overlap.
	finishConflictingCommits(ctx context.Context, jobs []string) error
	// reviseCommitList checks a list against the folder's current content, and returns the list to apply.
	reviseCommitList(ctx context.Context, planned *workpb.CommitList) (*workpb.CommitList, error)
}

// onlyAppendsParts reports whether the job only appends numbered files, so that its commit list doesn't depend on other
// jobs' commits.
func (l *folderLayout) onlyAppendsParts() bool {
	return l.mode == modeAppend && l.namePattern == "" && !l.retry.isRetry()
}

// decideCommit gives the commit its place among those of other jobs, and returns the list to apply. Every try at the
// commit gets the same list.
func (l *folderLayout) decideCommit(ctx context.Context, folder claimFolder, planned *workpb.CommitList) (*workpb.CommitList, error) {
	for attempt := range maxClaimAttempts {
		startedAt := time.Now()
		list, err := l.tryDecideCommit(ctx, folder, planned, attempt < yieldingClaimAttempts)
		if !errors.Is(err, errClaimContended) {
			return list, err
		}

		// Scale the pause by the attempt's duration, because the other commit needs about as long.
		unit := min(max(time.Since(startedAt), 5*time.Millisecond), maxClaimPause)
		if err := sleep.For(ctx, mathrand.N(doubling.Delay(unit, maxClaimPause, attempt))); err != nil {
			return nil, err
		}
	}
	return nil, processor.Fatal("other jobs keep committing to %s, or another user's killed job has left its %s… folder there: "+
		"run this job again when they have ended", l.path, stagingPrefix)
}

// tryDecideCommit makes one attempt at the steps above.
func (l *folderLayout) tryDecideCommit(
	ctx context.Context, folder claimFolder, planned *workpb.CommitList, yields bool,
) (*workpb.CommitList, error) {
	claim := exclusiveClaimPrefix + rand.Text()
	if l.onlyAppendsParts() {
		claim = sharedClaimPrefix + rand.Text()
	}
	decide, release, err := folder.createClaim(ctx, claim)
	if err != nil {
		return nil, l.claimError(err)
	}
	defer release()

	list, isDecided, err := l.chooseCommitList(ctx, folder, claim, planned, yields)
	if err != nil || isDecided {
		// If the claim was revoked, another commit may have caused the error by changing the folder.
		wasOpen, revokeErr := folder.revokeClaim(ctx, l.commitName, claim)
		if err != nil && revokeErr == nil && !wasOpen {
			return nil, errClaimContended
		}
		return list, err
	}

	intent, err := l.encodeIntent(list)
	if err != nil {
		return nil, err
	}
	if err := decide(intent); err != nil {
		return nil, l.claimError(err)
	}
	return list, nil
}

// claimError returns the failure for a claim that can't be stored.
func (l *folderLayout) claimError(err error) error {
	if errors.Is(err, fs.ErrNotExist) { // the staging folder is gone
		return l.commitUndoneError()
	}
	return fmt.Errorf("prepare the commit: %w", err)
}

// chooseCommitList performs steps 2 and 3. If another try has already decided the commit, it returns that try's list.
func (l *folderLayout) chooseCommitList(
	ctx context.Context, folder claimFolder, claim string, planned *workpb.CommitList, yields bool,
) (_ *workpb.CommitList, isDecided bool, _ error) {
	if err := revokeConflictingClaims(ctx, folder, l.commitName, func(name string) bool { return name != claim }, false); err != nil {
		return nil, false, err
	}
	if list, err := folder.readDecidedList(ctx); !errors.Is(err, fs.ErrNotExist) {
		return list, err == nil, err
	}

	jobs, err := folder.listStagedJobs(ctx)
	if err != nil {
		return nil, false, err
	}
	jobs = slices.DeleteFunc(jobs, func(job string) bool { return job == l.commitName })
	isShared := l.onlyAppendsParts()
	conflicts := func(name string) bool { return !isShared || strings.HasPrefix(name, exclusiveClaimPrefix) }
	for _, job := range jobs {
		if err := revokeConflictingClaims(ctx, folder, job, conflicts, isShared && yields); err != nil {
			return nil, false, err
		}
	}
	if err := folder.finishConflictingCommits(ctx, jobs); err != nil {
		return nil, false, err
	}

	list, err := folder.reviseCommitList(ctx, planned)
	return list, false, err
}

// revokeConflictingClaims revokes those of a job's open claims for which conflicts returns true. If yields is set, it
// returns errClaimContended instead.
func revokeConflictingClaims(ctx context.Context, folder claimFolder, job string, conflicts func(name string) bool, yields bool) error {
	names, err := folder.listOpenClaims(ctx, job)
	if err != nil {
		return err
	}
	for _, name := range names {
		if !conflicts(name) {
			continue
		}
		if yields {
			return errClaimContended
		}
		if _, err := folder.revokeClaim(ctx, job, name); err != nil {
			return err
		}
	}
	return nil
}
