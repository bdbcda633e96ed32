package runner

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink/target"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/store"
	framing "github.com/millrace/millrace/internal/store/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// claim is an object in the store that records which unfinished job uses a --key or an output folder. A
// later job may need the same key or folder. The runner then reads the claim to find and remove the
// earlier job. On a nil claim, hold(), release() and delete() do nothing.
type claim struct {
	Folder string // the job's folder in the store
	Spec   string // the hash of the job's spec, without its code
	Job    string // the job's ID; empty until the job is submitted, and for a stream
	Stream bool   // the job is a stream, whose checkpoint no other job may remove
	Output string // the absolute path of the job's output folder, or its tableURL
	// Host and Process identify the process that runs the job. Process is 0 after a clean exit.
	Host    string
	Process int
	Version int // increases each time the claim is stored

	contested bool // another process may be running the same job
	store     store.Store
	prefix    string // the start of the object names of all versions
}

// maxClaimBytes limits the size of a claim.
const maxClaimBytes = 64 << 10

// makeClaim returns the claim on this job's --key or output folder, but doesn't store the claim. The
// claim is nil if the job needs no claim. If a different, stopped job holds the key or folder, makeClaim
// first removes that job from the store.
func (r *run) makeClaim(ctx context.Context, all store.Store, folder, key string) (*claim, error) {
	spec, err := deterministic.Marshal(withoutCode(r.spec))
	c := &claim{Folder: folder, Spec: fmt.Sprintf("%x", sha256.Sum256(spec)), Stream: r.spec.GetFollow() != nil, store: all}
	c.Host, _ = os.Hostname() // if the host name is unknown, mayBeRunning assumes that a claim's process still runs
	if files := r.spec.GetSink().GetFiles(); files != nil && err == nil {
		c.Output, err = location.Abs(location.Clean(files.GetFolder()))
	}
	c.Output = cmp.Or(c.Output, tableURL(r.spec))
	held := c.Output
	if key != "" || sharesOutput(r.spec) {
		held = folder
	}
	if err != nil || held == "" {
		return nil, err
	}
	c.prefix = fmt.Sprintf("%s%x-", store.RunsPrefix, sha256.Sum256([]byte(held)))

	old, err := readClaim(ctx, all, c.prefix)
	if old != nil {
		c.Version = old.Version
	}
	switch {
	case err != nil:
		return nil, err
	case old == nil:
	case old.Stream && c.Stream: // a changed stream continues from the old one's checkpoint
	case old.Stream:
		return nil, invalid("--key %q belongs to a stream in this store: choose another --key", key)
	case old.Folder == c.Folder && old.Spec == c.Spec:
		c.Job, c.contested = old.Job, old.mayBeRunning(c.Host)
	case !old.mayBeRunning(c.Host):
		r.notef("starting anew: the job has changed since the last run")
		err = old.removeJob(ctx)
	case key != "":
		return nil, invalid("--key %q belongs to a different job, which process %d on %s may still be running: let that command finish, or choose another --key",
			key, old.Process, cmp.Or(old.Host, "another machine"))
	default:
		// Another job may be using the output folder, so run without a claim. This job fails later if it
		// finds the other job's files there.
		return nil, nil
	}
	// A stream needs no claim on its output folder, because its output files are never removed.
	if c.Stream && key == "" {
		return nil, err
	}
	return c, err
}

// readClaim reads the newest version of a claim, which records the job that uses a --key or an output
// folder. It returns nil if no object has the given prefix.
func readClaim(ctx context.Context, from store.Store, prefix string) (*claim, error) {
	c, newest := &claim{store: from, prefix: prefix}, ""
	for object, err := range from.List(ctx, prefix, "") {
		if err != nil {
			return nil, err
		}
		newest = object.Name
	}
	if newest == "" {
		return nil, nil
	}
	text, err := framing.ReadSingle(ctx, from, newest, maxClaimBytes)
	switch {
	case errors.Is(err, store.ErrMissing):
		return nil, errors.New("another run with the same --key or output folder is changing the store: try again")
	case errors.Is(err, store.ErrDamaged):
		return nil, fmt.Errorf("%w; use another --store", err)
	case err != nil:
		return nil, err
	}
	if err := json.Unmarshal(text, c); err != nil {
		return nil, fmt.Errorf("read %s in the store: %w", newest, err)
	}
	return c, nil
}

// mayBeRunning reports whether the process that stored the claim may still be running. The caller passes
// this machine's host name. A process on another machine can't be checked, so it counts as running.
func (c *claim) mayBeRunning(host string) bool {
	if c.Process == 0 {
		return false
	}
	return host == "" || host != c.Host || !errors.Is(syscall.Kill(c.Process, 0), syscall.ESRCH)
}

// hold writes the claim to the store, to mark this process as the one that runs the given job. The
// job's ID is empty before the job is submitted.
func (c *claim) hold(ctx context.Context, job string) error {
	if c == nil || c.Process != 0 && c.Job == job {
		return nil
	}
	c.Job, c.Process = cmp.Or(job, c.Job), os.Getpid()
	return c.save(ctx)
}

// release records that no process runs the job any more.
func (c *claim) release(ctx context.Context) error {
	if c == nil {
		return nil
	}
	c.Process = 0
	return c.save(ctx)
}

// save stores a new version of the claim, and only then deletes the previous version. So a process that
// is killed in between leaves no job without a claim.
func (c *claim) save(ctx context.Context) error {
	previous := c.objectName()
	c.Version++
	text, err := json.Marshal(c)
	if err == nil {
		err = c.store.Create(ctx, c.objectName(), bytes.NewReader(framing.Single(text)))
	}
	if errors.Is(err, store.ErrExists) { // a concurrent run has stored its claim
		return nil
	} else if err != nil {
		return err
	}
	return c.store.Delete(ctx, previous)
}

// objectName returns the name of the claim's current version. The names sort by version.
func (c *claim) objectName() string { return fmt.Sprintf("%s%010d.claim", c.prefix, c.Version) }

func (c *claim) delete(ctx context.Context) error {
	if c == nil {
		return nil
	}
	return store.DeleteAll(ctx, c.store, c.prefix)
}

// removeJob deletes the claim's job from the store. Then it deletes the job's uncommitted output files,
// and finally the claim.
func (c *claim) removeJob(ctx context.Context) error {
	if err := deleteStored(ctx, c.store, c.Folder); err != nil {
		return err
	}
	if err := discardOutput(c.Job, c.Output); err != nil {
		return err
	}
	return c.delete(ctx)
}

// discardOutput deletes a job's uncommitted output in a folder or at a tableURL. Both names may be empty.
func discardOutput(job, folder string) error {
	if job == "" || folder == "" {
		return nil
	}
	spec := &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: folder}}}
	if jobspec.IsPostgres(folder) {
		spec.Sink = &pb.Sink{Postgres: &pb.PostgresSink{Url: folder}}
	}
	return target.Staging(nil, nil, &workpb.JobContext{JobId: job, Spec: spec}).Discard(context.Background())
}

// tableURL returns the database and the table of a job that ends as one text; "" if it writes no table.
func tableURL(spec *pb.JobSpec) string {
	to := spec.GetSink().GetPostgres()
	if to == nil || spec.GetFollow() != nil {
		return ""
	}
	to = jobspec.ResolvePostgres(to)
	database, query, _ := strings.Cut(to.GetUrl(), "?")
	return database + "?" + strings.TrimPrefix(query+"&table=", "&") + strings.ReplaceAll(url.QueryEscape(to.GetTable()), "+", "%20")
}

// sharesOutput reports whether other jobs may write to the job's output folder or table, too.
func sharesOutput(spec *pb.JobSpec) bool {
	if table := spec.GetSink().GetPostgres(); table != nil {
		return table.GetIfExists() == pb.IfExists_IF_EXISTS_APPEND || len(jobspec.ResolvePostgres(table).GetKey()) > 0
	}
	files := spec.GetSink().GetFiles()
	return files.GetIfExists() == pb.IfExists_IF_EXISTS_APPEND || files.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS
}

// overwritesStore reports whether a job overwrites a folder that holds a store.
func overwritesStore(spec *pb.JobSpec, storeURL string) bool {
	files := spec.GetSink().GetFiles()
	workDir, _ := os.Getwd() // without it, the paths are compared as they are
	_, inside := location.Inside(absolute(workDir, files.GetFolder()), absolute(workDir, location.Redacted(storeURL)))
	return files.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE && inside
}
