package sources

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// messageInterval is the time between a scripted leader's messages.
const messageInterval = 100 * time.Millisecond

// scriptedLeader returns input that sends each text as one message, and then ends. It leaves out the bytes before the
// position from which it is read.
func scriptedLeader(texts ...string) Appended {
	return Appended{Read: func(_ context.Context, position int64, receive func(InputMessage) error) error {
		for _, text := range texts {
			skipped := min(position, int64(len(text)))
			position -= skipped
			if err := receive(InputMessage{Text: []byte(text[skipped:])}); err != nil {
				return err
			}
			time.Sleep(messageInterval)
		}
		return nil
	}}
}

func TestAppended_SamplesFirstLines(t *testing.T) {
	large := strings.Repeat("a\n", SampleBytes/2)
	for name, c := range map[string]struct {
		texts []string
		want  string
	}{
		"waits for the first line":  {[]string{"", "", "", "a\n", "b\n", "", "c\n"}, "a\nb\n"},
		"ends with the input":       {[]string{"a\n"}, "a\n"},
		"has nothing without input": {[]string{""}, ""},
		"has whole lines":           {[]string{large + "b", "b\n"}, large},
	} {
		synctest.Test(t, func(t *testing.T) {
			if got, _, err := scriptedLeader(c.texts...).Sample(t.Context(), acceptAnySample); err != nil || string(got) != c.want {
				t.Errorf("%s: got %.20q, %v; want %.20q", name, got, err, c.want)
			}
		})
	}

	failure := errors.New("the job has ended")
	broken := Appended{Read: func(context.Context, int64, func(InputMessage) error) error { return failure }}
	if _, _, err := broken.Sample(t.Context(), acceptAnySample); err != failure {
		t.Errorf("got %v, want %v", err, failure)
	}
}

// A driver that resumes at the end of any chunk gets exactly the records after that chunk.
func TestAppended_ResumesAtEveryPosition(t *testing.T) {
	csv := TextFormat{Dialect: textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Quote: '"', Header: true, MaxRecordBytes: 40}}
	for _, c := range []struct {
		format TextFormat
		texts  []string
		want   string
	}{
		{csv, []string{"a,b\n", "1,x\n", "2,\"y\n", "z\"\n3,", "w\n"}, "1,x\n|2,\"y\nz\"\n|3,w\n|"},
		{fasta, []string{">a\nAC\n", "", "GT\n>b\n", "A\n>c\n"}, ">a\nAC\nGT\n|>b\nA\n|>c\n|"},
	} {
		synctest.Test(t, func(t *testing.T) {
			read := func(from int64) (chunks []Chunk, text string) {
				buffer := NewBuffer()
				if err := scriptedLeader(c.texts...).Run(t.Context(), c.format, Positions{stdinFragment: from}, buffer); err != nil {
					t.Fatal(err)
				}
				for taken := buffer.Take(1, time.Now(), nil); len(taken) > 0; taken = buffer.Take(1, time.Now(), nil) {
					chunks = append(chunks, taken...)
				}
				for _, chunk := range chunks {
					text += string(chunk.Text) + "|"
				}
				return chunks, text
			}

			chunks, rest := read(0)
			if rest != c.want {
				t.Fatalf("got %q, want %q", rest, c.want)
			}
			for _, chunk := range chunks {
				rest = rest[len(chunk.Text)+1:]
				if _, got := read(chunk.To); got != rest {
					t.Errorf("from %d: got %q, want %q", chunk.To, got, rest)
				}
			}
		})
	}
}

// Windows close by the wall clock once the input has been idle for long enough, as of the last contact with the source.
// Producers can't append while the leader is away, so that time must not count.
func TestAppended_IsIdleOnlyWhileLeaderAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		buffer := NewBuffer()
		read := func(_ context.Context, _ int64, receive func(InputMessage) error) error {
			for i, step := range []struct {
				pause    time.Duration
				message  InputMessage
				wantIdle time.Duration
			}{
				{0, InputMessage{}, 0},
				{time.Second, InputMessage{}, time.Second},
				{time.Second, InputMessage{}, 2 * time.Second},
				{time.Second, InputMessage{MayProducersBeWaiting: true}, 0},
				{time.Second, InputMessage{}, time.Second},
				{time.Minute, InputMessage{}, 0}, // a leader that was frozen
				{time.Second, InputMessage{}, time.Second},
			} {
				contact := buffer.LastSourceContact()
				time.Sleep(step.pause)
				if !buffer.LastSourceContact().Equal(contact) {
					t.Errorf("before message %d: there was contact with a silent leader", i)
				}
				if err := receive(step.message); err != nil {
					return err
				}
				if idle := buffer.LastSourceContact().Sub(buffer.IdleSinceByFragment()[stdinFragment]); idle != step.wantIdle {
					t.Errorf("after message %d: the input has been idle for %v, want %v", i, idle, step.wantIdle)
				}
			}
			return nil
		}
		if err := (Appended{Read: read}).Run(t.Context(), fasta, nil, buffer); err != nil {
			t.Fatal(err)
		}
	})
}
