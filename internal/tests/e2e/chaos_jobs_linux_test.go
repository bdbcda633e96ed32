package e2e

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

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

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
		r.write(fmt.Sprintf("data/in/rows/%d.csv", file), "v,id\n"+text)
		r.write(fmt.Sprintf("laptop/%d.txt", file), text)
	}
	r.write("data/in/numbers.csv", "n\n"+seqOutput(300))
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
		args: []string{"--batch", "1files", "--partitions", "4", "SELECT v, id FROM input ORDER BY v", "data/in/rows"},
		want: "v,id\n" + strings.Join(slices.Sorted(slices.Values(rows)), ""),
	}, {
		kind: "function",
		args: []string{"--python", "data/square.py:square", "--batch", "100", "--output-format", "csv", "data/in/numbers.csv"},
		want: squares,
	}}
}

// sleepDuringStorm waits for some time, but returns false as soon as the storm or the round is over.
func (r *chaosRound) sleepDuringStorm(ctx context.Context, wait time.Duration) bool {
	select {
	case <-time.After(wait):
		return true
	case <-r.stormEnded:
	case <-ctx.Done():
	}
	return false
}

// repeatJob runs one job of a kind after another during the storm. A last job starts afterwards, so that it meets the
// permanent fault when no other fault can free it.
func (r *chaosRound) repeatJob(ctx context.Context, job chaosJob, draw *rand.Rand) {
	for n, stormy := 1, true; stormy && ctx.Err() == nil; n++ {
		stormy = r.sleepDuringStorm(ctx, time.Duration(1+draw.IntN(12))*time.Second)
		r.runJob(ctx, job, fmt.Sprint(job.kind, "-", n))
	}
}

// recordJobResult counts a job, and fails the test if the job has an error.
func (r *chaosRound) recordJobResult(kind, name string, err error) {
	if err != nil {
		r.count("stuck, failed or wrong job: " + kind)
		r.Errorf("seed %d, job %s: %v\n%s", r.seed, name, err, r.diagnose(name))
		return
	}
	r.count("exact job: " + kind)
}

// runJob runs a job with one command, which it never repeats, and checks the result. It leaves a failure to
// checkFailedCommands.
func (r *chaosRound) runJob(ctx context.Context, job chaosJob, name string) {
	cmd := exec.CommandContext(ctx, r.binary, append([]string{"submit", "-q", "--wait", "--name", name}, job.args...)...)
	cmd.Dir, cmd.Env = r.dir, r.folders.Env(r.testEnv.extraEnv...)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	began := time.Now()
	out, err := cmd.Output()

	switch {
	case err == nil:
		r.recordJobResult(job.kind, name, compareResult(string(out), job.want))
	case ctx.Err() != nil:
		r.recordJobResult(job.kind, name, fmt.Errorf("%w\n%s", errStuck, &stderr))
	case cmd.ProcessState.ExitCode() != 1:
		r.recordJobResult(job.kind, name, fmt.Errorf("%w\n%s", err, &stderr))
	default:
		r.mu.Lock()
		defer r.mu.Unlock()
		r.failedCommands = append(r.failedCommands, failedCommand{job.kind, name, stderr.String(), began, time.Now()})
	}
}

// checkFailedCommands fails the test for each failure that the documentation doesn't predict. It runs at the end of a
// round, when the cluster can tell what became of the commands' jobs.
func (r *chaosRound) checkFailedCommands(waves []chaosWave) {
	ctx, cancel := context.WithTimeout(r.Context(), r.waitTimeout)
	defer cancel()
	jobs, err := r.client.List(ctx, 1000)
	must.OK(r, err)
	jobsByName := map[string]*pb.Job{}
	for _, job := range jobs {
		jobsByName[job.GetName()] = job
	}

	for _, c := range r.failedCommands {
		failure := fmt.Errorf("the command ran from %sZ to %sZ, and failed:\n%s",
			c.began.UTC().Format(time.TimeOnly), c.ended.UTC().Format(time.TimeOnly), strings.TrimSpace(c.stderr))
		reason := findPrediction(c, jobsByName[c.jobName], waves)
		if reason == "" {
			r.recordJobResult(c.kind, c.jobName, failure)
			continue
		}
		r.count("predicted failure: " + reason)
		r.Logf("job %s, as predicted (%s): %v", c.jobName, reason, failure)
	}
}

// beginStream submits a stream that copies a growing file. It waits until the stream has been planned, because from
// then on no fault may end it.
func (r *chaosRound) beginStream() {
	r.write("data/in/log.csv", "n\n1\n")
	r.write("stream.yaml", `{source: {files: [data/in/log.csv], format: csv}, follow: {}, stages: [{sql: SELECT n FROM input}],
  sink: {format: csv, files: {folder: data/copy, every: 2s}}}`)
	r.submitAsync("--name", "stream", "stream.yaml")
	r.eventually("the stream has written its first row", func() bool { return len(r.readPartWords("data/copy")) > 0 })
}

// runStream appends numbers to the stream's input during the storm, and checks that each of them is copied once.
func (r *chaosRound) runStream(ctx context.Context) error {
	log, err := os.OpenFile(r.path("data/in/log.csv"), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	defer log.Close()
	want := []string{"1"}
	for r.sleepDuringStorm(ctx, time.Second) {
		want = append(want, fmt.Sprint(len(want)+1))
		if _, err := fmt.Fprintln(log, len(want)); err != nil {
			return err
		}
	}
	for !slices.Contains(r.readPartWords("data/copy"), fmt.Sprint(len(want))) {
		if job, _ := r.client.Get(ctx, "stream"); job.GetState() == pb.JobState_JOB_STATE_FAILED {
			return errors.New("the stream has failed")
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return errStuck
		}
	}
	if got := r.run("cancel", "stream"); got.status != 0 {
		return fmt.Errorf("cancel: %+v", got)
	}
	got := slices.DeleteFunc(r.readPartWords("data/copy"), func(word string) bool { return word == "n" })
	slices.Sort(want)
	return compareResult(strings.Join(got, " "), strings.Join(want, " "))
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
