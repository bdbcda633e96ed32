package sql

import (
	"context"
	"io"
	"regexp"
	"strings"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/roots"
)

// maxDepth is the deepest JSON whose types DuckDB may detect. The detection is recursive, and
// a stack overflow there ends the process.
const maxDepth = 1000

// nesting tracks the depth of JSON text, which may be malformed.
type nesting struct {
	lines           bool // each line is parsed alone
	depth           int
	quoted, escaped bool
}

// scan reads the next piece of text. It returns false if the text goes deeper than maxDepth.
func (n *nesting) scan(text []byte) bool {
	for _, b := range text {
		switch {
		case b == '\n' && n.lines:
			*n = nesting{lines: true}
		case n.escaped:
			n.escaped = false
		case b == '"':
			n.quoted = !n.quoted
		case n.quoted:
			n.escaped = b == '\\'
		case b == '[' || b == '{':
			if n.depth++; n.depth > maxDepth {
				return false
			}
		case b == ']' || b == '}':
			n.depth = max(n.depth-1, 0)
		}
	}
	return true
}

// checkDepth refuses a JSON file that is nested too deeply. Like DuckDB, it decompresses the
// file according to its name.
func checkDepth(ctx context.Context, path string) error {
	file, err := (*roots.Roots)(nil).Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	var text io.Reader = file
	switch name, _, _ := strings.Cut(path, "?"); {
	case strings.HasSuffix(name, ".gz"):
		text, err = gzip.NewReader(file)
	case strings.HasSuffix(name, ".zst"):
		text, err = zstd.NewReader(file, zstd.WithDecoderConcurrency(1)) // starts no goroutine to close
	}
	state, buffer := nesting{}, make([]byte, 64<<10)
	for err == nil && ctx.Err() == nil {
		var n int
		if n, err = text.Read(buffer); !state.scan(buffer[:n]) {
			return processor.Fatal("the JSON is nested more than %d levels deep: read it as text (--format lines)", maxDepth)
		}
	}
	if err == nil || err == io.EOF {
		return context.Cause(ctx)
	}
	return err
}

// jsonName matches the paths that DuckDB reads as JSON when they name a table.
var jsonName = regexp.MustCompile(`(?i)\.(json|jsonl|ndjson)(\.gz|\.zst)?$`)
