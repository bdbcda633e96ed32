package sink

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file stores the claims of folder_claim.go. On a file system, a claim is a file. Deciding renames it to the
// intent, and revoking removes it, so only one of the two can succeed. In a bucket, a claim is an empty object, and both
// try to create a second object, the claim's outcome. The outcome contains the intent, or is empty after a revocation.

// claimOutcomeSuffix follows a claim's name in the name of its outcome.
const claimOutcomeSuffix = ".outcome"

func (f *DiskFolder) stagingPathOf(job string) string {
	return filepath.Join(f.path, stagingPrefix+job)
}

func (f *DiskFolder) createClaim(_ context.Context, name string) (func([]byte) error, func(), error) {
	staging := f.stagingPathOf(f.commitName)
	if err := ignoreErrExist(f.fsys.Mkdir(filepath.Join(staging, claimsDirName))); err != nil {
		return nil, nil, err
	}
	// Keep the file open, because opening it again would bring back a revoked claim.
	path := filepath.Join(staging, claimsDirName, name)
	file, err := f.fsys.Create(path)
	if err != nil {
		return nil, nil, err
	}

	decide := func(intent []byte) error {
		_, err := file.Write(intent)
		if err = errors.Join(err, file.Sync(), file.Close()); err == nil {
			err = f.fsys.Rename(path, filepath.Join(staging, source.CommitRecordName))
		}
		if err == nil {
			return f.syncDir(staging)
		}
		if errors.Is(f.fsys.Remove(path), fs.ErrNotExist) {
			return errClaimContended
		}
		return err
	}
	return decide, func() { _ = file.Close() }, nil
}

func (f *DiskFolder) listOpenClaims(_ context.Context, job string) (names []string, _ error) {
	staging := f.stagingPathOf(job)
	claims := filepath.Join(staging, claimsDirName)
	if f.isSymlink(staging) || f.isSymlink(claims) {
		return nil, nil
	}

	entries, err := f.fsys.ReadDir(claims)
	if err != nil && f.checkOwnedFolder(staging) != nil { // another user's folder may be unreadable
		return nil, nil
	}
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return names, ignoreErrNotExist(err)
}

func (f *DiskFolder) revokeClaim(_ context.Context, job, name string) (bool, error) {
	staging := f.stagingPathOf(job)
	// Leave another user's claim alone. An append can go ahead, as it does beside that user's unfinished commit.
	if err := f.checkOwnedFolder(staging); errors.Is(err, fs.ErrPermission) && f.mode != modeAppend {
		return false, errClaimContended
	} else if err != nil {
		return false, nil
	}
	err := f.fsys.Remove(filepath.Join(staging, claimsDirName, name))
	return err == nil, ignoreErrNotExist(err)
}

func (f *DiskFolder) readDecidedList(context.Context) (*workpb.CommitList, error) {
	_, list, err := f.readIntent(f.stagingPathOf(f.commitName))
	return list, err
}

// finishConflictingCommits implements claimFolder. An append may overlap any decided commit whose list names only
// files, because that list can't include the append's files. However, an overwrite removes whole subfolders.
func (f *DiskFolder) finishConflictingCommits(ctx context.Context, jobs []string) error {
	if f.onlyAppendsParts() {
		jobs = slices.DeleteFunc(jobs, func(job string) bool {
			commit, _, err := f.otherJobsFolder(job).readIntent(f.stagingPathOf(job))
			return err != nil || commit.mode != modeOverwrite
		})
	}
	_, err := f.finishCommitsOf(ctx, f, jobs)
	return err
}

func (f *bucketFolder) claimKey(job, name string) string {
	return f.otherJobsFolder(job).stagedKey(claimsDirName + "/" + name)
}

func (f *bucketFolder) createClaim(ctx context.Context, name string) (func([]byte) error, func(), error) {
	key := f.claimKey(f.commitName, name)
	decide := func(intent []byte) error {
		err := f.bucket.Create(ctx, key+claimOutcomeSuffix, bytes.NewReader(intent))
		if errors.Is(err, fs.ErrExist) {
			return errClaimContended
		}
		return err
	}
	return decide, func() {}, ignoreErrExist(f.bucket.Create(ctx, key, strings.NewReader("")))
}

// listClaims returns the names of the job's open claims, and the name of a staged outcome that contains an intent. The
// latter is "" if there is none.
func (f *bucketFolder) listClaims(ctx context.Context) (open []string, decided string, _ error) {
	prefix := f.stagedKey(claimsDirName + "/")
	hasOutcome := map[string]bool{}
	for o, err := range f.bucket.List(ctx, prefix, "", false) {
		if err != nil {
			return nil, "", err
		}
		name, isOutcome := strings.CutSuffix(strings.TrimPrefix(o.Key, prefix), claimOutcomeSuffix)
		if !isOutcome {
			open = append(open, name)
			continue
		}
		hasOutcome[name] = true
		if o.Size > 0 {
			decided = claimsDirName + "/" + name + claimOutcomeSuffix
		}
	}
	return slices.DeleteFunc(open, func(name string) bool { return hasOutcome[name] || hasDotSegments(name) }), decided, nil
}

func (f *bucketFolder) listOpenClaims(ctx context.Context, job string) ([]string, error) {
	open, _, err := f.otherJobsFolder(job).listClaims(ctx)
	return open, err
}

func (f *bucketFolder) revokeClaim(ctx context.Context, job, name string) (bool, error) {
	key := f.claimKey(job, name)
	if err := f.bucket.Create(ctx, key+claimOutcomeSuffix, strings.NewReader("")); err != nil {
		return false, ignoreErrExist(err)
	}
	// If the job has removed its staging folder meanwhile, nobody else would remove the outcome.
	_, err := f.bucket.Stat(ctx, key)
	if errors.Is(err, fs.ErrNotExist) {
		return false, f.bucket.Delete(ctx, key+claimOutcomeSuffix)
	}
	return err == nil, err
}

func (f *bucketFolder) readDecidedList(ctx context.Context) (*workpb.CommitList, error) {
	commit, _, err := f.readDecidedCommit(ctx)
	if err != nil {
		return nil, err
	}
	return commit.list, nil
}

// readDecidedCommit is like readIntent, but also returns a commit that is decided and has not yet begun to copy files.
// Such a commit has its intent only in a claim's outcome, which doesn't keep readers from the folder.
func (f *bucketFolder) readDecidedCommit(ctx context.Context) (_ *bucketCommit, hasBegun bool, _ error) {
	name := source.CommitRecordName
	text, err := f.readStaged(ctx, name, maxCommitIntentBytes)
	if errors.Is(err, fs.ErrNotExist) {
		if _, name, err = f.listClaims(ctx); name != "" {
			text, err = f.readStaged(ctx, name, maxCommitIntentBytes)
		}
	}
	if err != nil {
		return nil, false, err
	}
	commit, err := f.decodeBucketCommit(text)
	return commit, name == source.CommitRecordName, err
}

// finishConflictingCommits implements claimFolder. An append may overlap any decided commit, because the list of that
// commit can't include the append's objects.
func (f *bucketFolder) finishConflictingCommits(ctx context.Context, jobs []string) error {
	if f.onlyAppendsParts() {
		return nil
	}
	_, err := f.finishCommitsOf(ctx, f, jobs)
	return err
}
