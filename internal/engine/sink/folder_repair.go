package sink

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// repair holds the information that a retry needs to find the files that its job committed earlier. The names of
// those files include the CommitName.
type repair struct {
	id string // the job's ID
	// files maps the CommitName of each commit that the coordinator knows to the commit's number of files.
	files     map[string]int64
	replaces  bool  // the retry writes the whole result again, and not only the missing rows
	mayFollow bool  // this job may be retried later, and the retry must recognize this commit
	submitted int64 // see JobContext.submitted_unix_nanos
}

// isRetry reports whether the job has committed before.
func (r repair) isRetry() bool { return len(r.files) > 0 }

// knows reports whether the coordinator knows of the named commit. A commit is unknown to the coordinator if a
// retry made the commit and then failed.
func (r repair) knows(commit string) bool {
	_, known := r.files[commit]
	return known
}

func repairOf(job *workpb.JobContext) repair {
	// An incremental job needs no repair state, because its retry is just another commit of the bookmark.
	if job.GetSpec().GetIncremental() {
		return repair{}
	}
	// A job that skips existing files needs no repair state, because its retry writes whichever files are missing.
	if modeOf(job) == skipsExisting {
		return repair{}
	}
	r := repair{
		id: job.GetJobId(), files: map[string]int64{}, replaces: job.GetRepairMode() == workpb.RepairMode_REPAIR_MODE_REPLACE,
		mayFollow: job.GetIsRetriable() && job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_ADD, submitted: job.GetSubmittedUnixNanos(),
	}
	for _, c := range job.GetEarlierCommits() {
		r.files[CommitName(r.id, c.GetRetryNumber())] = c.GetFileCount()
	}
	return r
}

// CommitName returns a job's ID combined with its retry number. Because the names differ, the cleanup after one
// retry can't touch the files of the next retry.
func CommitName(id string, retry uint32) string {
	if retry == 0 {
		return id
	}
	return fmt.Sprint(id, retryInfix, retry)
}

// modeOf returns how a job's commit treats the folder's existing files. A retry always uses a mode that shares the
// folder, because other jobs may have added files since the first run.
func modeOf(job *workpb.JobContext) mode {
	m := mode(job.GetSpec().GetSink().GetFiles().GetIfExists())
	addsByDefault := job.GetSpec().GetIncremental() && (m == needsEmpty || m == skipsExisting)
	if addsByDefault || job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED && !m.shares() {
		return appends
	}
	return m
}

// ModeOf returns what a job's commit does with the existing rows of its output.
func ModeOf(job *workpb.JobContext) pb.IfExists { return pb.IfExists(modeOf(job)) }

// repairSuffix returns the suffix for the names of a retry's files, or "" if the job is not a retry.
//
// The suffix includes n, the number of files. If a retry fails after its commit, the coordinator doesn't know its
// files, and the next retry uses n to check that they are all there. The suffix also includes part of the staging
// marker. This keeps names unique if two retries get the same number, which happens if a power failure loses the
// end of a run's log.
func (f *layout) repairSuffix(n int) string {
	if !f.repair.isRetry() {
		return ""
	}
	return fmt.Sprintf("-of-%d-%.4s", n, f.marker)
}

// partPattern matches a name that partName returns. The first group captures the CommitName, and the second
// captures the number of files in a repairSuffix.
var partPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^part-(.+)-[0-9]{5,}(?:-of-([0-9]+)-\w{4})?\.`)
})

// owns reports whether the named commit belongs to this job. The argument is a CommitName. The result is always
// false unless the job is a retry.
func (r repair) owns(commit string) bool {
	hasJobID := commit == r.id || strings.HasPrefix(commit, r.id+retryInfix)
	return r.knows(commit) || r.isRetry() && hasJobID
}

// mayRemove reports whether a retry removes the named file. A retry removes the files that it replaces, and the
// files that a failed retry left behind.
func (r repair) mayRemove(name string) bool {
	if !r.isRetry() {
		return false
	}
	part := partPattern().FindStringSubmatch(filepath.Base(name))
	if part == nil {
		return name == SuccessMark
	}
	return r.owns(part[1]) && (r.replaces || !r.knows(part[1]))
}

// retryNeedsReceipt reports whether this commit must leave a receipt file for a later retry. Files that are named
// by a pattern, or no files at all, can't show that the output still belongs to the job. A job that overwrites
// partitions needs the receipt's time to tell which partitions are older than the job.
func (f *layout) retryNeedsReceipt(files int64) bool {
	return f.pattern != "" || files == 0 || f.mode == overwritesPartitions
}

// walkFunc calls visit for each file below a folder, except staged files. Unlike source.Entries, it follows no
// links, because a retry deletes some of these files.
type walkFunc func(ctx context.Context, visit func(name string, modified time.Time)) error

// earlierFiles describes the files from a job's earlier commits that are still in the output folder.
type earlierFiles struct {
	parts  []string         // the numbered files
	counts map[string]int64 // the number of files in parts, by CommitName
	since  time.Time        // the time of the oldest receipt; zero if there is none
	// hasUnknownCommit means that the folder has all files of a retry that failed after its commit.
	hasUnknownCommit bool
}

// add records a file if it is a receipt or a numbered file of the job.
func (e *earlierFiles) add(r repair, name string, modified time.Time) {
	commit, isReceipt := strings.CutPrefix(name, SuccessMark+"-")
	isOldest := e.since.IsZero() || modified.Before(e.since)
	if isReceipt && r.owns(commit) && isOldest {
		e.since = modified
	}
	part := partPattern().FindStringSubmatch(filepath.Base(name))
	if part == nil || !r.owns(part[1]) || wasMoved(name) {
		return
	}
	commit = part[1]
	total := part[2]
	e.parts = append(e.parts, name)
	e.counts[commit]++
	if !r.knows(commit) && total == strconv.FormatInt(e.counts[commit], 10) {
		e.hasUnknownCommit = true
	}
}

// ownOutput is used by a retry to find the files that its job wrote earlier. It fails if any of them are gone. If
// a later job has replaced the files, the retry would bring old rows back. If a consumer has moved the files, the
// consumer would get their rows twice.
func (f *layout) ownOutput(ctx context.Context, walk walkFunc) (own earlierFiles, err error) {
	if !f.repair.isRetry() {
		return own, nil
	}
	own.counts = map[string]int64{}
	err = walk(ctx, func(name string, modified time.Time) { own.add(f.repair, name, modified) })
	if replacedByRetry := own.hasUnknownCommit && f.repair.replaces; err != nil || replacedByRetry {
		return own, err
	}
	for commit, written := range f.repair.files {
		if found := own.counts[commit]; f.pattern == "" && found != written {
			return own, f.stale(fmt.Sprintf("it has %d files named part-%s-…, and the job wrote %d", found, commit, written))
		} else if f.retryNeedsReceipt(written) && own.since.IsZero() {
			return own, f.stale("the job's " + SuccessMark + "-… is gone")
		}
	}
	return own, nil
}

// wasMoved reports whether a numbered file lies in a subfolder that is not a partition, such as done/.
func wasMoved(name string) bool {
	parts := strings.Split(name, "/")
	return slices.ContainsFunc(parts[:len(parts)-1], func(folder string) bool { return !strings.Contains(folder, "=") })
}

func (f *layout) stale(change string) error {
	return processor.InputMissing("the output in %s was moved or replaced since the job wrote it (%s), so a retry could double rows or bring old ones back: "+
		"put the files back, or run the records that were sent to the dead letters as a new job", f.path, change)
}

// listRepair changes a retry's commit list so that it removes the job's own files and keeps the files of later
// jobs.
func (f *layout) listRepair(ctx context.Context, walk walkFunc, list *workpb.CommitList) error {
	if !f.repair.isRetry() {
		return f.checkNoneNewer(ctx, walk, list.GetRemove())
	}
	own, err := f.ownOutput(ctx, walk)
	if err != nil {
		return err
	}
	list.Remove, err = f.inNewPartitions(ctx, walk, own, list.GetRemove())
	if err != nil {
		return err
	}
	for _, name := range own.parts {
		if f.repair.mayRemove(name) {
			list.Remove = append(list.Remove, []byte(name))
		}
	}
	if len(list.Remove) > 0 {
		list.Remove = slices.Insert(list.Remove, 0, []byte(SuccessMark))
	}
	return nil
}

// checkNoneNewer fails if the commit would remove partitions that a later job has written. It applies when a job
// is retried before it has ever committed. The coordinator can't make this check, because it doesn't know which
// partitions the jobs write.
func (f *layout) checkNoneNewer(ctx context.Context, walk walkFunc, entries [][]byte) error {
	if f.repair.submitted == 0 || f.mode != overwritesPartitions {
		return nil
	}
	listed := entrySet(entries)
	var newer error
	err := walk(ctx, func(name string, modified time.Time) {
		isOwn := strings.HasPrefix(filepath.Base(name), "part-"+f.repair.id+"-")
		if liesIn(listed, name) && !isOwn && modified.UnixNano() > f.repair.submitted {
			newer = processor.InputMissing("%s in %s is newer than this job, so a retry would bring old rows back: "+
				"to replace it anyway, start a new job", name, f.path)
		}
	})
	return cmp.Or(err, newer)
}

// entrySet converts the names that a commit removes to a set. It leaves out the success mark.
func entrySet(entries [][]byte) map[string]bool {
	set := map[string]bool{}
	for _, name := range entries {
		set[string(name)] = string(name) != SuccessMark
	}
	return set
}

// inNewPartitions returns the files below entries that lie in partitions that the job now overwrites for the first
// time. The job's earlier commits skipped these partitions, because all their records were dead-lettered as bad. It
// fails if a later job has written any of the files.
func (f *layout) inNewPartitions(ctx context.Context, walk walkFunc, own earlierFiles, entries [][]byte) (old [][]byte, err error) {
	if len(entries) == 0 {
		return nil, nil
	}
	listed := entrySet(entries)
	overwritten := map[string]bool{}
	for _, name := range own.parts {
		overwritten[filepath.Dir(name)] = true
	}
	var newer error
	err = walk(ctx, func(name string, modified time.Time) {
		if !liesIn(listed, name) || liesIn(overwritten, name) {
			return
		}
		old = append(old, []byte(name))
		if !modified.Before(own.since) {
			newer = f.stale(name + " is newer")
		}
	})
	return old, cmp.Or(err, newer)
}

// liesIn reports whether set contains name or one of its parent folders.
func liesIn(set map[string]bool, name string) bool {
	for name != "" && !set[name] {
		name = name[:max(strings.LastIndexByte(name, '/'), 0)]
	}
	return name != ""
}

func (f *Folder) walk(ctx context.Context, visit func(string, time.Time)) error {
	for folders := []string{""}; len(folders) > 0 && ctx.Err() == nil; folders = folders[1:] {
		entries, err := f.roots.ReadDir(filepath.Join(f.path, folders[0]))
		// Fail only if the top folder is unreadable. The files of an unreadable subfolder are treated as gone.
		if missingIsNil(err) != nil && folders[0] == "" {
			return f.unusable("can't be listed", err)
		}
		for _, entry := range entries {
			switch name := filepath.Join(folders[0], entry.Name()); {
			case strings.HasPrefix(name, stagingPrefix):
			case entry.IsDir():
				folders = append(folders, name)
			default:
				if info, err := f.roots.Lstat(filepath.Join(f.path, name)); err == nil {
					visit(name, info.ModTime())
				}
			}
		}
	}
	return ctx.Err()
}

func (f *bucketFolder) walk(ctx context.Context, visit func(string, time.Time)) error {
	for o, err := range f.bucket.List(ctx, f.prefix, "", false) {
		if err != nil {
			return err
		}
		if name := strings.TrimPrefix(o.Key, f.prefix); !isStaging(name) {
			visit(name, o.Modified)
		}
	}
	return nil
}
