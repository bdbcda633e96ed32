//go:build unix

package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
)

// This file has the producers and the reader of TestStream_AppendsArriveExactlyOnceUnderFaults. The test binary runs
// them as separate processes, so that the test can kill and freeze them. A frozen client wakes up beside its successor.
// Whichever of the two then falls behind logs overtakenMessage, and starts again from the saved position.

const (
	overtakenMessage = "another process has overtaken this one"
	eventTimeLayout  = "2006-01-02 15:04:05.000"
)

// runStreamClientIfRequested runs a client and exits, if the arguments are "stream-client SERVERS JOB NAME".
func runStreamClientIfRequested() {
	if len(os.Args) != 5 || os.Args[1] != "stream-client" {
		return
	}
	client := must.Get(api.Dial(os.Args[2], api.WithPKI("pki", "client")))
	ctx := api.WithRetryTimeout(context.Background(), api.RetryForever)
	job, name := os.Args[3], os.Args[4]

	for {
		var err error
		if name == readerName {
			err = saveCommits(ctx, client, job)
		} else {
			err = appendNumberedRecords(ctx, client, job, name)
		}
		if err == nil {
			os.Exit(0)
		}
		if api.CodeOf(err) != api.Stale && !errors.Is(err, fs.ErrExist) {
			log.Fatal(err)
		}
		log.Printf("%s: %v", overtakenMessage, err)
	}
}

// numberedRecord returns a producer's record. Its event time is n milliseconds after a fixed time.
func numberedRecord(producer string, n int64) string {
	return fmt.Sprintf(`{"producer":%q,"n":%d,"ts":%q}`+"\n", producer, n, eventTimeOf(n))
}

func eventTimeOf(n int64) string {
	return time.Date(2020, 1, 1, 0, 0, 0, int(n)*1e6, time.UTC).Format(eventTimeLayout)
}

// appendNumberedRecords sends the records that a producer has not sent yet. Up to the position in the file "target", it
// makes large appends, of which most become objects. It then sends a trickle for up to one more step, so that data keeps
// flowing for as long as a fault lasts.
func appendNumberedRecords(ctx context.Context, client *api.Client, job, name string) error {
	producer, err := client.Producer(ctx, job, name)
	if err != nil {
		return err
	}
	for tick := time.Tick(50 * time.Millisecond); producer.Position() < recordsPerProducer; <-tick {
		target := must.Get(strconv.ParseInt(string(must.Get(os.ReadFile("target"))), 10, 64))
		from := producer.Position()
		to := min(from+1+rand.Int64N(3000), target)
		if from >= target {
			to = min(from+1+rand.Int64N(9), target+recordsPerStep, recordsPerProducer)
		}

		var lines []byte
		for n := from; n < to; n++ {
			lines = append(lines, numberedRecord(name, n)...)
		}
		if err := producer.Append(ctx, lines, to); err != nil {
			return err
		}
	}
	return nil
}

// saveCommits saves each commit that is not saved yet as a numbered file in the folder "saved", and then confirms it. The
// first line of a file is the commit's token. A file appears atomically, and only one process can create it.
func saveCommits(ctx context.Context, client *api.Client, job string) error {
	pathOf := func(number int) string { return fmt.Sprintf("saved/%08d", number) }
	count := len(must.Get(os.ReadDir("saved")))
	var token []byte
	if count > 0 {
		line, _, _ := bytes.Cut(must.Get(os.ReadFile(pathOf(count-1))), []byte("\n"))
		must.Do(json.Unmarshal(line, &token))
		// The previous reader may have died between saving and confirming.
		if err := client.ConfirmUpTo(ctx, job, token); err != nil {
			return err
		}
	}

	draft := fmt.Sprint("draft-", os.Getpid())
	for commit, err := range client.Follow(ctx, job, token) {
		if _, statErr := os.Stat(pathOf(count)); api.CodeOf(err) == api.Conflict && statErr == nil {
			return fmt.Errorf("%w: %v", fs.ErrExist, err) // the other reader has saved and confirmed the next commit
		}
		if err != nil {
			return err
		}

		must.Do(os.WriteFile(draft, fmt.Appendf(nil, "%s\n%s", must.Get(json.Marshal(commit.Token)), commit.Data), 0o644))
		if err := errors.Join(os.Link(draft, pathOf(count)), os.Remove(draft)); err != nil {
			return err
		}
		count++
		if err := client.ConfirmUpTo(ctx, job, commit.Token); err != nil {
			return err
		}
	}
	return nil
}
