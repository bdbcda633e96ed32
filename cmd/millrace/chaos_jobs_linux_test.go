package main_test

import (
	"context"
	"crypto/md5"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"
)

// chaosRetries is more than the faults of one round can use up, so that every job has to succeed.
const chaosRetries = "20"

var errStuck = errors.New("it is stuck")

// chaosJob is a kind of job, with the result that the test has computed for it.
type chaosJob struct {
	kind string
	args []string
	want string
}

// prepareJobs writes the input files, and returns the jobs over them. Workers can read only the folder "data".
func (r *chaosRound) prepareJobs() []chaosJob {
	const files, rowsPerFile = 6, 4000
	var rows []string
	for id := range files * rowsPerFile {
		rows = append(rows, fmt.Sprintf("v%x,%d\n", md5.Sum(fmt.Append(nil, r.seed, id)), id))
	}
	for file := range files {
		text := strings.Join(rows[file*rowsPerFile:][:rowsPerFile], "")
		r.write(fmt.Sprintf("data/rows/%d.csv", file), "v,id\n"+text)
		r.write(fmt.Sprintf("laptop/%d.txt", file), text)
	}
	r.write("data/numbers.csv", "n\n"+seqOutput(300))
	r.write("data/square.py", "def square(record):\n    return {'square': int(record['n']) ** 2}\n")
	squares := "square\n"
	for n := 1; n <= 300; n++ {
		squares += fmt.Sprintln(n * n)
	}
	return []chaosJob{{
		kind: "small-outputs",
		args: []string{"--shell", "--command", "sleep .5; seq {}", ":::", "1", "20", "300", "4000", "5000"},
		want: seqOutput(1, 20, 300, 4000, 5000),
	}, {
		kind: "large-outputs",
		args: []string{"--shell", "--command", "seq {}; sleep 1; seq {}", ":::", "100000", "120000", "200000"},
		want: seqOutput(100_000, 100_000, 120_000, 120_000, 200_000, 200_000),
	}, {
		kind: "upload",
		args: []string{"--upload", "--command", "tr a-z A-Z", "laptop"},
		want: strings.ToUpper(strings.Join(rows, "")),
	}, {
		kind: "shuffle",
		args: []string{"--batch", "1files", "--partitions", "4", "SELECT v, id FROM input ORDER BY v", "data/rows"},
		want: "v,id\n" + strings.Join(slices.Sorted(slices.Values(rows)), ""),
	}, {
		kind: "function",
		args: []string{"--python", "data/square.py:square", "--batch", "100", "--output-format", "csv", "data/numbers.csv"},
		want: squares,
	}}
}

// stormOutlasts waits for some time, but returns false as soon as the storm or the round is over.
func (r *chaosRound) stormOutlasts(ctx context.Context, wait time.Duration) bool {
	select {
	case <-time.After(wait):
		return true
	case <-r.calm:
	case <-ctx.Done():
	}
	return false
}

// repeatJob runs one job of a kind after another during the storm. A last job starts afterwards, so that it meets the
// permanent fault when no other fault can free it.
func (r *chaosRound) repeatJob(ctx context.Context, job chaosJob, draw *rand.Rand) {
	for n, stormy := 1, true; stormy && ctx.Err() == nil; n++ {
		stormy = r.stormOutlasts(ctx, time.Duration(1+draw.IntN(12))*time.Second)
		id, err := r.runJob(ctx, job, fmt.Sprint(job.kind, "-", n))
		r.conclude(job.kind, id, err)
	}
}

// conclude counts a job, and fails the test if the job has an error.
func (r *chaosRound) conclude(kind, id string, err error) {
	if err != nil {
		r.count("stuck, failed or wrong job: " + kind)
		r.Errorf("seed %d, job %s (%s): %v\n%s", r.seed, id, kind, err, r.diagnose(id))
		return
	}
	r.count("exact job: " + kind)
}

// runJob submits a job and checks its result. The key makes the submission safe to repeat, and stands in for the ID
// if the submission fails.
func (r *chaosRound) runJob(ctx context.Context, job chaosJob, key string) (id string, err error) {
	id, err = r.insist(ctx, append([]string{"submit", "--key", key, "--retries", chaosRetries}, job.args...)...)
	if err != nil {
		return key, err
	}
	id = strings.TrimSpace(id)
	got, err := r.insist(ctx, "result", "-q", id)
	if err != nil {
		return id, err
	}
	return id, compareResult(got, job.want)
}

// beginStream submits a stream that copies a growing file. It does so before the storm, because a stream's
// submission cannot be repeated.
func (r *chaosRound) beginStream() {
	r.write("data/log.csv", "n\n1\n")
	r.write("stream.yaml", `{source: {files: [data/log.csv], format: csv}, follow: {}, stages: [{sql: SELECT n FROM input}],
  sink: {format: csv, files: {folder: data/copy, every: 2s}}}`)
	r.begin("--name", "stream", "--retries", chaosRetries, "stream.yaml")
}

// runStream appends numbers to the stream's input during the storm, and checks that each of them is copied once.
func (r *chaosRound) runStream(ctx context.Context) error {
	log, err := os.OpenFile(r.path("data/log.csv"), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	defer log.Close()
	want := []string{"1"}
	for r.stormOutlasts(ctx, time.Second) {
		want = append(want, fmt.Sprint(len(want)+1))
		if _, err := fmt.Fprintln(log, len(want)); err != nil {
			return err
		}
	}
	for !slices.Contains(r.parts("data/copy"), fmt.Sprint(len(want))) {
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return errStuck
		}
	}
	if _, err := r.insist(ctx, "cancel", "stream"); err != nil {
		return err
	}
	got := slices.DeleteFunc(r.parts("data/copy"), func(word string) bool { return word == "n" })
	slices.Sort(want)
	return compareResult(strings.Join(got, " "), strings.Join(want, " "))
}

// insist repeats a client's command until it succeeds, and returns its output. A client may give up while it is cut
// off from the leader, so a failure is final only if the command began after the storm.
func (r *chaosRound) insist(ctx context.Context, args ...string) (string, error) {
	for mayFail := true; ; mayFail = r.stormOutlasts(ctx, 5*time.Second) {
		cmd := exec.CommandContext(ctx, r.program, args...)
		cmd.Dir, cmd.Env = r.dir, r.folders.Env(r.world.env...)
		var stderr strings.Builder
		cmd.Stderr = &stderr
		out, err := cmd.Output()
		switch {
		case err == nil:
			return string(out), nil
		case ctx.Err() != nil:
			return "", fmt.Errorf("%w in %q\n%s", errStuck, args, &stderr)
		case !mayFail || strings.Contains(stderr.String(), "panic:"):
			return "", fmt.Errorf("%q: %w\n%s", args, err, &stderr)
		}
		r.count("repeated command: " + args[0])
		r.Logf("repeating %q after: %s", args[:min(3, len(args))], firstLine(stderr.String()))
	}
}

// compareResult returns an error that shows the first difference between a result and the right answer.
func compareResult(got, want string) error {
	if got == want {
		return nil
	}
	at := 0
	for at < min(len(got), len(want)) && got[at] == want[at] {
		at++
	}
	return fmt.Errorf("wrong result: %d bytes, want %d; at byte %d it has %.80q, want %.80q", len(got), len(want), at, got[at:], want[at:])
}
