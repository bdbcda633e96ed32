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
	workpb "github.com/millrace/millrace/internal/workv1"
)

// repair lets a retry find the files that its job committed earlier. Their names include the CommitName.
type repair struct {
	id        string           // the job's ID
	files     map[string]int64 // the number of files of each commit that the coordinator knows, by CommitName
	replaces  bool             // the retry writes the whole result again, and not only the missing rows
	mayFollow bool             // a later retry may have to recognize this commit
	submitted int64            // see JobContext.submitted_unix_nanos
}

// isRetry reports whether the job has committed before.
func (r repair) isRetry() bool { return len(r.files) > 0 }

// knows reports whether the coordinator knows of a commit. The coordinator misses a commit if a retry fails after
// making it.
func (r repair) knows(commit string) bool {
	_, known := r.files[commit]
	return known
}

func repairOf(job *workpb.JobContext) repair {
	if job.GetSpec().GetIncremental() { // a retry is just another commit of the bookmark
		return repair{}
	}
	if modeOf(job) == skipsExisting { // the files themselves show what is missing
		return repair{}
	}
	r := repair{
		id: job.GetJobId(), files: map[string]int64{}, replaces: job.GetRepair() == workpb.Repair_REPAIR_REPLACE,
		mayFollow: job.GetRetriable() && job.GetRepair() != workpb.Repair_REPAIR_ADD, submitted: job.GetSubmittedUnixNanos(),
	}
	for _, c := range job.GetCommits() {
		r.files[CommitName(r.id, c.GetRetry())] = c.GetFiles()
	}
	return r
}

// CommitName returns a job's ID with its retry number. The number keeps one retry's cleanup from touching the next
// retry's files.
func CommitName(id string, retry uint32) string {
	if retry == 0 {
		return id
	}
	return fmt.Sprint(id, retryInfix, retry)
}

// modeOf returns a job's mode. A retry always shares its folder, because other jobs may have added files since the
// first run.
func modeOf(job *workpb.JobContext) mode {
	m := mode(job.GetSpec().GetSink().GetFiles().GetIfExists())
	addsByDefault := job.GetSpec().GetIncremental() && m == needsEmpty
	if addsByDefault || job.GetRepair() != workpb.Repair_REPAIR_UNSPECIFIED && !m.shares() {
		return appends
	}
	return m
}

// ModeOf returns what a job's commit does with the existing rows of its output.
func ModeOf(job *workpb.JobContext) pb.IfExists { return pb.IfExists(modeOf(job)) }

// repairSuffix returns the suffix for the names of a retry's n files. A retry can fail after its commit, and then
// the coordinator doesn't know its files. So the suffix includes n, which tells the next retry whether all files
// are there. The suffix also includes a part of the marker, because two retries get the same number if a power
// failure has lost the end of a run's log.
func (f *layout) repairSuffix(n int) string {
	if !f.repair.isRetry() {
		return ""
	}
	return fmt.Sprintf("-of-%d-%.4s", n, f.marker)
}

// partPattern matches a partName. Its groups are the CommitName, and the count of a repairSuffix.
var partPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^part-(.+)-[0-9]{5,}(?:-of-([0-9]+)-\w{4})?\.`)
})

// owns reports whether this is a retry, and commit is a CommitName of the same job.
func (r repair) owns(commit string) bool {
	hasJobID := commit == r.id || strings.HasPrefix(commit, r.id+retryInfix)
	return r.knows(commit) || r.isRetry() && hasJobID
}

// mayRemove reports whether a retry removes a file, either because it replaces the file or because a failed retry
// left it.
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

// retryNeedsReceipt reports whether a later retry needs a receipt from this commit. It does if the commit's files
// can't show that the output is still the job's, or which partitions are older than the job.
func (f *layout) retryNeedsReceipt(files int64) bool {
	return f.pattern != "" || files == 0 || f.mode == overwritesPartitions
}

// walkFunc calls visit for each file below a folder, except staged files. Unlike source.Entries, it follows no
// links, because a retry deletes some of these files.
type walkFunc func(ctx context.Context, visit func(name string, modified time.Time)) error

// earlierFiles are the files of a job's earlier commits that its folder still holds.
type earlierFiles struct {
	parts  []string         // the numbered files
	counts map[string]int64 // of parts, by CommitName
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
	commit, total := part[1], part[2]
	e.parts = append(e.parts, name)
	e.counts[commit]++
	if !r.knows(commit) && total == strconv.FormatInt(e.counts[commit], 10) {
		e.hasUnknownCommit = true
	}
}

// ownOutput finds the files that a retry's job wrote earlier, and fails if some are gone. If a later job has
// replaced the files, the retry would bring old rows back. If a consumer has moved them, the consumer would get
// their rows twice.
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
	return processor.InputGone("the output in %s was moved or replaced since the job wrote it (%s), so a retry could double rows or bring old ones back: "+
		"put the files back, or run the records that were set aside as a new job", f.path, change)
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
	if list.Remove, err = f.inNewPartitions(ctx, walk, own, list.GetRemove()); err != nil {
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

// checkNoneNewer fails if the first commit of a retried job would remove partitions that a later job has written.
// The coordinator can't tell, because it doesn't know the partitions of either job.
func (f *layout) checkNoneNewer(ctx context.Context, walk walkFunc, entries [][]byte) error {
	if f.repair.submitted == 0 || f.mode != overwritesPartitions {
		return nil
	}
	listed := entrySet(entries)
	var newer error
	err := walk(ctx, func(name string, modified time.Time) {
		isOwn := strings.HasPrefix(filepath.Base(name), "part-"+f.repair.id+"-")
		if liesIn(listed, name) && !isOwn && modified.UnixNano() > f.repair.submitted {
			newer = processor.InputGone("%s in %s is newer than this job, so a retry would bring old rows back: "+
				"to replace it anyway, start a new job", name, f.path)
		}
	})
	return cmp.Or(err, newer)
}

// entrySet returns the names that a commit removes, without the success mark.
func entrySet(entries [][]byte) map[string]bool {
	set := map[string]bool{}
	for _, name := range entries {
		set[string(name)] = string(name) != SuccessMark
	}
	return set
}

// inNewPartitions returns the files under entries that lie in partitions which the job hasn't overwritten yet,
// because all its records for these partitions were set aside. It fails if a later job has written any of these
// files.
func (f *layout) inNewPartitions(ctx context.Context, walk walkFunc, own earlierFiles, entries [][]byte) (old [][]byte, err error) {
	if len(entries) == 0 {
		return nil, nil
	}
	listed, overwritten := entrySet(entries), map[string]bool{}
	for _, name := range own.parts {
		overwritten[filepath.Dir(name)] = true
	}
	var newer error
	err = walk(ctx, func(name string, modified time.Time) {
		if !liesIn(listed, name) || liesIn(overwritten, name) {
			return
		}
		if old = append(old, []byte(name)); !modified.Before(own.since) {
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
		if missingIsNil(err) != nil && folders[0] == "" { // the files of an unreadable subfolder count as gone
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
