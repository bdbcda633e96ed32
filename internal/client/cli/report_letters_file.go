package cli

import (
	"bytes"
	"fmt"
	"hash/fnv"
	"io"
	"os"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// comparedBytes is how many bytes at the end of an existing --dead-letters file are checked for duplicates before
// a job appends to the file.
const comparedBytes = 64 << 20

// addsLetters reports whether the job appends to the --dead-letters file instead of replacing it. A job appends if
// it continues earlier runs. A run that starts over reads all input again, so it replaces the file, just as it
// replaces the output.
func (r *reporter) addsLetters() bool {
	bookmark := r.latest.GetBookmark()
	isIncremental := bookmark != nil || r.spec.GetIncremental()
	startsOver := r.spec != nil && bookmark.GetStartsOver()
	return r.latest.GetFollows() || isIncremental && !startsOver
}

// writeLetter writes a dead letter to the --dead-letters file. When appending, it skips a letter that is already
// in the file. Such duplicates occur because a job reads some records again after a crash.
func (r *reporter) writeLetter(letter *pb.DeadLetter) (err error) {
	if r.addsLetters() && r.deadLetters.stale {
		r.oldLetters, err = continueLetters(r.deadLetters)
		if err != nil {
			return err
		}
	}
	if key := letterKey(letter); r.oldLetters[key] > 0 {
		r.oldLetters[key]--
		return nil
	}
	return view.WriteJSONLine(r.deadLetters, letter)
}

// continueLetters prepares a --dead-letters file for appending. It counts the letters near the end of the file by
// their letterKey, so that writeLetter can skip duplicates. Letters without an offset are not counted, because an
// identical letter could come from a different record.
func continueLetters(f *flagFile) (map[uint64]int, error) {
	f.stale = false
	private.Protect(f.file)
	size, err := f.file.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, err
	}
	old, err := os.Open(f.file.Name())
	if err != nil {
		return nil, err
	}
	defer old.Close()
	text, err := io.ReadAll(io.NewSectionReader(old, max(size-comparedBytes, 0), comparedBytes))
	if err != nil {
		return nil, err
	}
	letters := map[uint64]int{}
	for line := range bytes.Lines(text) {
		if letter := (&pb.DeadLetter{}); protojson.Unmarshal(line, letter) == nil && letter.GetOffset() >= 0 {
			letters[letterKey(letter)]++
		}
	}
	if isCutOff := len(text) > 0 && text[len(text)-1] != '\n'; isCutOff {
		_, err = f.file.WriteString("\n")
	}
	return letters, err
}

// letterKey returns a hash of the position and the content of a dead letter's record.
func letterKey(letter *pb.DeadLetter) uint64 {
	h := fnv.New64a()
	fmt.Fprintf(h, "%q %d %s", letter.GetFile(), letter.GetOffset(), protocol.LetterRecord(letter))
	return h.Sum64()
}
