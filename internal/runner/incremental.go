package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/record"
	"github.com/millrace/millrace/internal/runner/history"
	"github.com/millrace/millrace/internal/runner/journal"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/open"
	"github.com/millrace/millrace/internal/view"
	workpb "github.com/millrace/millrace/internal/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// maxJobFiles is how many new files one job reads. The rest of a plan's fragments are for tables.
const maxJobFiles = jobspec.MaxFragments / 2

// incrementalRun is a local run with --incremental. It finishes what the previous run has left, and then
// runs a job over the new files. Package history describes the steps of a job.
type incrementalRun struct {
	*run
	local   Local
	config  embedded.Config
	store   store.Store
	journal *journal.Journal
	input   *growingInput
	// target is the job whose output counts. It differs from spec only in a dry run.
	target *pb.JobSpec
	// overwrites means that this run has still to replace the output and the list of files.
	overwrites bool
	// leftBad means that records remain set aside which the summary of the last job doesn't show.
	leftBad bool
}

// checkIncremental refuses a job that can't run incrementally.
func checkIncremental(spec *pb.JobSpec, local Local) error {
	switch {
	case !local.Incremental && local.RetryBad:
		return invalid("--retry-bad needs --incremental: for another job that has ended, use millrace retry")
	case !local.Incremental:
	case local.Store == "":
		return invalid("--incremental needs a place for its list of finished files: add --store FOLDER, which can be in a bucket")
	case local.Key != "":
		return invalid("--key doesn't work with --incremental: give each job a --store of its own")
	case spec.GetFollow() != nil:
		return invalid("--incremental reads whole files, and doesn't work with a stream: for logs that grow, leave it out, and use --until now with --store")
	case ReadsStdin(spec), len(pipeInputs(spec)) > 0, jobspec.HasInput(spec) && len(spec.GetSource().GetFiles()) == 0:
		return errNeedsFiles
	case jobspec.SendsMessages(spec.GetSink()):
		return invalid("--incremental must be able to take an unfinished run back, which a topic or a webhook doesn't allow: " +
			"write to a folder or a table; for files of text, --until now with --store also sends only what is new")
	case spec.GetSink().GetFiles().GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS:
		return invalid("--overwrite-partitions would delete what earlier runs of --incremental have added: leave it out, or " + history.Rebuild)
	}
	return nil
}

var errNeedsFiles = invalid("--incremental needs files as its input, because it can't tell what is new in standard input, a pipe or a list of values: name a folder or a pattern")

// runIncremental runs the job over the files that no earlier run has committed.
func (r *run) runIncremental(ctx context.Context, local Local, config embedded.Config) (err error) {
	n := &incrementalRun{run: r, local: local, config: config, target: cmp.Or(local.DryRunOf, r.spec)}
	if err := jobspec.Check(r.spec); len(err) > 0 { // the coordinator sees the job only if some file is new
		return invalid("%v", err)
	}
	n.overwrites = overwrites(n.target.GetSink())
	if r.Explain || local.DryRunOf != nil {
		return n.preview(ctx)
	}
	started := time.Now()
	if n.store, err = open.Store(ctx, local.Store); err != nil {
		return err
	}
	defer n.store.Close()
	unlock, err := record.Lock(ctx, n.store, local.Store, journal.Prefix)
	if err != nil {
		return fmt.Errorf("lock the --store: %w", err)
	}
	defer unlock()
	if n.journal, err = journal.Read(ctx, n.store); err != nil {
		return err
	}
	for _, step := range []func(context.Context) error{n.finishEarlier, n.list, n.checkDefinition, n.continueEarlier, n.retryBad, n.runNew} {
		if err := step(ctx); err != nil && ctx.Err() != nil {
			return &interruptedError{"interrupted: run the same command again to continue", context.Cause(ctx)}
		} else if err != nil {
			if left := n.removeStrays(ctx); left != nil {
				n.notef("temporary files of the run %s may remain: %v", n.journal.Job.Name, left)
			}
			return err
		}
	}
	if r.latest.Load() == nil { // nothing was new, and the summary has no job
		r.summary.WallTime = durationpb.New(time.Since(started))
	}
	if n.leftBad && !local.AllowBad {
		return errors.New("some records remain set aside, so the exit status is 1; --allow-bad makes it 0")
	}
	if len(n.input.misnamed) > 0 && !local.AllowBad {
		return errors.New("some files were skipped for their names, so the exit status is 1; --allow-bad makes it 0")
	}
	return nil
}

// preview plans the job over the new files, or prints its commands. It changes nothing.
func (n *incrementalRun) preview(ctx context.Context) error {
	n.journal = &journal.Journal{}
	if s, err := open.View(ctx, n.local.Store); err == nil {
		defer s.Close()
		if n.journal, err = journal.Read(ctx, s); err != nil {
			return err
		}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := n.list(ctx); err != nil {
		return err
	}
	files, err := n.selectNew()
	if err != nil || len(files) == 0 {
		return err
	}
	job := n.newJob()
	n.config.Increment = &agent.Increment{Input: n.inputOf(ctx, files[:min(len(files), maxJobFiles)]).increment(), Name: job.Name, Sink: decode[pb.Sink](job.Sink)}
	cluster, err := embedded.Start(n.config)
	if err != nil {
		return err
	}
	n.client = cluster.Client
	return cmp.Or(n.runOnce(ctx, cluster.Alive()), cluster.Close())
}

// finishEarlier completes a job that an earlier run has committed or ended.
func (n *incrementalRun) finishEarlier(ctx context.Context) error {
	if n.journal.Phase == history.Committed {
		n.notef("putting the output of an earlier run in place")
	}
	err := n.finish(ctx)
	if _, unplaced := errors.AsType[*unplacedError](err); unplaced && n.overwrites && ctx.Err() == nil {
		return n.giveUp(ctx)
	}
	return err
}

// checkDefinition refuses to add to the output of a different job, unless the user asks for that.
func (n *incrementalRun) checkDefinition(context.Context) error {
	switch changed := n.journal.Changes(n.input.definition); {
	case n.overwrites:
	case n.journal.Incomplete:
		return invalid("the output lacks the result of an earlier run: " + startOver)
	case len(changed) > 0 && n.local.IfChanged != Keep:
		return invalid("%s since the earlier runs with this --store: add --if-changed keep once to go on with the new files, give another job another --store, or "+history.Rebuild, haveChanged(changed))
	}
	return nil
}

// continueEarlier runs the rest of an earlier run's job, or gives that job up.
func (n *incrementalRun) continueEarlier(ctx context.Context) error {
	if n.journal.Phase != history.Running {
		return nil
	}
	in, err := n.storedInput(ctx, n.journal.Job.Original())
	switch {
	case errors.Is(err, store.ErrMissing), errors.Is(err, store.ErrDamaged):
		return n.giveUp(ctx)
	case err != nil:
		return err
	case n.readsResult(), n.overwrites != n.journal.Job.Overwrites: // standard output takes only one result
		return n.giveUp(ctx)
	case n.journal.Job.Retries != "":
		return n.runJob(ctx, in)
	}
	now := n.inputOf(ctx, nil)
	if in.Settings != now.Settings || in.Fingerprint.Input != now.Fingerprint.Input || n.input.firstChanged(in.files()) != "" {
		n.notef("starting the unfinished run anew: its job or its input has changed")
		return n.giveUp(ctx)
	}
	if restart, err := n.checkChanges(in.Fingerprint, now.Fingerprint, n.local.IfChanged); err != nil {
		return err
	} else if restart {
		return n.giveUp(ctx)
	}
	return n.runJob(ctx, in)
}

// retryBad runs the records again that earlier runs have set aside, if the user asks for that. The worker
// checks the versions of the files that a retry reads. The run's other files may have changed.
func (n *incrementalRun) retryBad(ctx context.Context) error {
	if !n.local.RetryBad || n.overwrites {
		return nil
	}
	if len(n.journal.Kept) == 0 {
		n.hintf("no earlier run has records that can be retried")
	}
	for _, name := range n.journal.Kept {
		in, err := n.storedInput(ctx, name)
		if err != nil {
			return err
		}
		if now := n.input.definition; in.Definition.Stages != now.Stages || in.Definition.Sink != now.Sink {
			return invalid("the run %s had another query, command or output, which a retry can't change: repeat that run's command with --retry-bad, "+
				"leave out --retry-bad, or "+history.Rebuild, name)
		}
		if err := n.journal.Append(ctx, n.journal.Begin(history.Job{Name: newJobName(), Retries: name, Sink: in.RetrySink})); err != nil {
			return err
		}
		if err := n.runJob(ctx, in); err != nil {
			return err
		}
	}
	return nil
}

// runNew runs the job over the new files.
func (n *incrementalRun) runNew(ctx context.Context) error {
	files, err := n.selectNew()
	if err != nil {
		return err
	}
	if len(files) == 0 && len(n.journal.Changes(n.input.definition)) > 0 {
		return n.journal.Append(ctx, n.journal.Redefine(n.input.definition))
	}
	for some := range slices.Chunk(files, maxJobFiles) {
		job, in := n.newJob(), n.inputOf(ctx, some)
		if err := n.journal.Append(ctx, n.journal.Begin(job)); err != nil {
			return err
		}
		if err := journal.Put(ctx, n.store, jobPrefix+job.Name+inputSuffix, in); err != nil {
			return err
		}
		if err := n.runJob(ctx, in); err != nil {
			return err
		}
	}
	return nil
}

// past returns the history that the next job adds to.
func (n *incrementalRun) past() *history.History {
	if n.overwrites {
		return &history.History{}
	}
	return &n.journal.History
}

// selectNew returns the files that the next job reads, and tells the user about the others.
func (n *incrementalRun) selectNew() (files []*workpb.Fragment, err error) {
	all := n.input.files
	selection, err := n.past().Select(versionsOf(all), n.outputNamer())
	if err != nil {
		return nil, invalid("%v", err)
	}
	if skipped := selection.Skipped; len(skipped) > 0 {
		n.notef("skipped %s changed since an earlier run, such as %s: read logs that grow with --until now, or "+history.Rebuild,
			view.Count(int64(len(skipped)), "file that has", "files that have"), all[skipped[0]].GetName())
	}
	switch {
	case len(all) == 0 && n.overwrites:
		return nil, invalid("%s has no files, so --overwrite would only delete: check the input", n.input.name)
	case len(selection.Read) > 0:
		for _, note := range n.input.notes {
			n.note(note)
		}
	case n.latest.Load() != nil: // this run has finished an earlier job
	case len(all) == 0:
		n.hintf("nothing to do: %s has no files yet", n.input.name)
	default:
		n.hintf("nothing new in %s", view.Count(int64(len(all)), "file", "files"))
	}
	for _, i := range selection.Read {
		files = append(files, all[i])
	}
	return files, nil
}

// startOver is the advice for an output that later runs can't complete.
const startOver = "start over with another --store and --output, or " + history.Rebuild
