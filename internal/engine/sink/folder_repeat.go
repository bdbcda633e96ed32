package sink

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If an appending job is killed during its commit, the user runs the same command again. The new job first finishes the
// interrupted commit, so appending its own rows as well would duplicate them. This file lets it adopt that commit:
//
//  1. The planner computes an append digest of the job's steps and input files. The digest ends the staging marker, and
//     so reaches the commit intent.
//  2. A later planner finishes the commit, and leaves an append receipt: an empty file whose name contains the digest.
//  3. Equal digests are not enough, because the first job may be alive, and two appends that both succeed must both add
//     their rows. So only one job can take the receipt. The first job removes it before it succeeds. A planner with the
//     same digest waits for that, and then renames the receipt to an adoption marker.
//  4. If the first job comes back and finds the marker, it fails. The marker stays, because that may happen at any time.
//
// A planner that is interrupted leaves the receipt in the folder, where the next one finds it.

const (
	// handoverTimeout is how long a job has to remove its append receipt before it counts as interrupted.
	handoverTimeout = 5 * time.Second
	// handoverPollInterval is how often the planner looks for the receipt meanwhile.
	handoverPollInterval = 100 * time.Millisecond

	// An append receipt is named _SUCCESS-append-DIGEST-JOB, and its adoption marker adds .adopted-by-JOB.
	appendReceiptPrefix = SuccessFileName + "-append-"
	adoptedSuffix       = ".adopted"
	adoptedBySuffix     = adoptedSuffix + "-by-"
)

// receiptFolder is the set of operations that adopting commits needs, on a file system or in a bucket.
type receiptFolder interface {
	// listNames returns the sorted names of the folder's entries that begin with prefix.
	listNames(ctx context.Context, prefix string) ([]string, error)
	// takeReceipt renames an append receipt to marker, or removes it if marker is "". Only one call can succeed. For
	// the others, the error matches fs.ErrNotExist, and the winner's marker, if any, can already be listed.
	takeReceipt(ctx context.Context, receipt, marker string) error
	removeFile(ctx context.Context, name string) error
}

// FinishedCommit describes another job's commit that FinishCommits has finished.
type FinishedCommit struct {
	// Job is the commit's name; see CommitName.
	Job string
	// IsIncomplete means that the job would have ended with an incomplete result.
	IsIncomplete bool
	// AppendDigest is the job's digest, if it had one; see OutputFolder.SetAppendDigest.
	AppendDigest string

	receipt string // the receipt that was left for the job, if any
}

func (l *folderLayout) asFinishedCommit() *FinishedCommit {
	return &FinishedCommit{Job: l.commitName, IsIncomplete: l.isResultIncomplete, AppendDigest: l.appendDigest(), receipt: l.receiptToLeave}
}

func (l *folderLayout) appendDigest() string {
	if l.mode != modeAppend || l.bookmarkDraft != nil {
		return ""
	}
	_, digest, _ := strings.Cut(l.stagingMarker, "-")
	return digest
}

// appendReceiptName returns the name of the commit's append receipt, or "" if no job can adopt the commit.
func (l *folderLayout) appendReceiptName() string {
	if l.appendDigest() == "" || l.isResultIncomplete {
		return ""
	}
	return appendReceiptPrefix + l.appendDigest() + "-" + l.commitName
}

func isAdoptionMarker(name string) bool {
	return strings.HasPrefix(name, appendReceiptPrefix) && strings.Contains(name, adoptedSuffix)
}

// IsRepeatableAppend reports whether a job appends numbered files to a folder, and has no other way of knowing what it
// has already added, such as a bookmark.
func IsRepeatableAppend(job *workpb.JobContext) bool {
	spec := job.GetSpec()
	files := spec.GetSink().GetFiles()
	hasOwnRecord := jobspec.HasBookmark(spec) || spec.GetFollow() != nil || job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
	return writeMode(files.GetIfExists()) == modeAppend && jobspec.OutputNamePattern(spec) == "" && !hasOwnRecord
}

// SetAppendDigest implements OutputFolder.
func (l *folderLayout) SetAppendDigest(digest string) { l.stagingMarkerSuffix = "-" + digest }

// AdoptCommit implements OutputFolder.
func (f *DiskFolder) AdoptCommit(ctx context.Context, digest string) (string, error) {
	return f.adoptCommit(ctx, f, digest)
}

// AdoptCommit implements OutputFolder.
func (f *bucketFolder) AdoptCommit(ctx context.Context, digest string) (string, error) {
	return f.adoptCommit(ctx, f, digest)
}

func (l *folderLayout) adoptCommit(ctx context.Context, folder receiptFolder, digest string) (job string, _ error) {
	prefix, ownSuffix := appendReceiptPrefix+digest+"-", adoptedBySuffix+l.commitName
	names, err := folder.listNames(ctx, prefix)
	if err != nil {
		return "", fmt.Errorf("list the output folder: %w", err)
	}
	for _, name := range names {
		if receipt, isOwn := strings.CutSuffix(name, ownSuffix); isOwn { // this job's previous planner was lost
			return strings.TrimPrefix(receipt, prefix), nil
		}
	}

	// Consider only the receipts that exist now, so that each of their jobs gets the whole timeout.
	receipts := slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		return isAdoptionMarker(name) || slices.Contains(names, name+adoptedSuffix)
	})
	for deadline := time.Now().Add(handoverTimeout); len(receipts) > 0 && time.Now().Before(deadline); {
		if err := sleep.For(ctx, handoverPollInterval); err != nil {
			return "", err
		}
		if names, err = folder.listNames(ctx, prefix); err != nil {
			return "", fmt.Errorf("list the output folder: %w", err)
		}
		receipts = slices.DeleteFunc(receipts, func(name string) bool { return !slices.Contains(names, name) })
	}

	for _, receipt := range receipts {
		// If this job can't take the receipt, then neither could a live job, so the receipt shows nothing.
		if folder.takeReceipt(ctx, receipt, receipt+ownSuffix) == nil {
			return strings.TrimPrefix(receipt, prefix), nil
		}
	}
	return "", ctx.Err()
}

// reclaimCommit ends a job's own commit by removing its append receipt, if there is one. It fails if another job has
// adopted the commit. Call it after removing the staging folder, because a receipt can be left until then.
func (l *folderLayout) reclaimCommit(ctx context.Context, folder receiptFolder) error {
	receipt := l.appendReceiptName()
	if receipt == "" || l.isResumedCommit {
		return nil
	}
	if err := folder.takeReceipt(ctx, receipt, ""); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	markers, err := folder.listNames(ctx, receipt+adoptedSuffix)
	if err != nil || len(markers) == 0 {
		return err
	}
	adopter := "another job"
	if job, isNamed := strings.CutPrefix(markers[len(markers)-1], receipt+adoptedBySuffix); isNamed {
		adopter = "job " + job
	}
	return processor.Fatal("this job was interrupted during its commit, and %s, which had the same steps and input, has taken over its rows: "+
		"%s contains them once, so run this job again only if you want them twice", adopter, l.path)
}

// EndHandover implements OutputFolder.
func (f *DiskFolder) EndHandover(ctx context.Context, commits []FinishedCommit) {
	f.endHandover(ctx, f, commits)
}

// EndHandover implements OutputFolder.
func (f *bucketFolder) EndHandover(ctx context.Context, commits []FinishedCommit) {
	f.endHandover(ctx, f, commits)
}

func (l *folderLayout) endHandover(ctx context.Context, folder receiptFolder, commits []FinishedCommit) {
	var receipts []string
	// This job may replace the rows that a leftover append receipt stands for. A full overwrite removes the receipt too.
	if l.mode == modeOverwritePartitions {
		receipts, _ = folder.listNames(ctx, appendReceiptPrefix)
	}
	for _, c := range commits {
		receipts = append(receipts, c.receipt)
	}
	for _, name := range receipts {
		// A handover receipt must outlast this job, because its own job may resume at any time.
		if strings.HasPrefix(name, appendReceiptPrefix) && !isAdoptionMarker(name) {
			_ = folder.removeFile(ctx, name)
		}
	}
}

func (f *DiskFolder) listNames(_ context.Context, prefix string) (names []string, _ error) {
	entries, err := f.fsys.ReadDir(f.path)
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), prefix) {
			names = append(names, entry.Name())
		}
	}
	return names, ignoreErrNotExist(err)
}

func (f *DiskFolder) takeReceipt(ctx context.Context, receipt, marker string) error {
	if marker == "" {
		return f.removeFile(ctx, receipt)
	}
	if err := f.fsys.Rename(filepath.Join(f.path, receipt), filepath.Join(f.path, marker)); err != nil {
		return err
	}
	_ = f.syncDir(f.path) // ignore the error, because the first job can already see the marker
	return nil
}

func (f *DiskFolder) removeFile(_ context.Context, name string) error {
	return f.fsys.Remove(filepath.Join(f.path, name))
}

func (f *bucketFolder) listNames(ctx context.Context, prefix string) (names []string, _ error) {
	if f.openErr != nil {
		return nil, f.openErr
	}
	for o, err := range f.bucket.List(ctx, f.keyPrefix+prefix, "", true) {
		if err != nil {
			return nil, err
		}
		names = append(names, f.firstPathElement(o.Key))
	}
	return names, nil
}

// takeReceipt implements receiptFolder. A bucket can't rename, so the winner is the job that creates an adoption marker
// without an adopter's name while the receipt exists. If a later step fails, that marker stays, and nobody else can win.
func (f *bucketFolder) takeReceipt(ctx context.Context, receipt, marker string) error {
	key := f.keyPrefix + receipt
	if _, err := f.bucket.Stat(ctx, key); err != nil {
		return err
	}

	ctx = context.WithoutCancel(ctx)
	err := f.bucket.Create(ctx, key+adoptedSuffix, strings.NewReader(""))
	if errors.Is(err, fs.ErrExist) {
		return fs.ErrNotExist
	} else if err != nil {
		return err
	}
	if _, err := f.bucket.Stat(ctx, key); errors.Is(err, fs.ErrNotExist) { // another job has won, and has cleaned up
		return errors.Join(err, f.bucket.Delete(ctx, key+adoptedSuffix))
	} else if err != nil {
		return err
	}

	if err := f.bucket.Delete(ctx, key); err != nil {
		if marker == "" { // an append needs no permission to delete
			return nil
		}
		return err
	}
	if marker == "" || f.bucket.Create(ctx, f.keyPrefix+marker, strings.NewReader("")) == nil {
		_ = f.bucket.Delete(ctx, key+adoptedSuffix)
	}
	return nil
}

func (f *bucketFolder) removeFile(ctx context.Context, name string) error {
	return f.bucket.Delete(ctx, f.keyPrefix+name)
}
