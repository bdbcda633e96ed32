package derive

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// maxRemembered is how much a memo has at most, in bytes.
const maxRemembered = 16 << 20

// Memo remembers how queries were derived: to many small jobs that run the same one, that costs
// more than its answer. It is safe for use by several goroutines; a nil one remembers nothing.
type Memo struct {
	mu    sync.Mutex
	known map[string]*Derivation
	bytes int
}

// Derive is [Derive]. Nobody may change what it returns, which others may have, too.
func (m *Memo) Derive(ctx context.Context, q Querier, query string, table Table) (*Derivation, error) {
	if m == nil || len(table.Others) > 0 { // whose columns only q knows
		return Derive(ctx, q, query, table)
	}
	text, err := json.Marshal([]any{query, table})
	if err != nil {
		return nil, err
	}
	key := string(text)
	if d := m.find(key); d != nil {
		return d, nil
	}
	table.Columns, table.Virtual = clones(table.Columns), clones(table.Virtual)
	asked := &lasting{Querier: q}
	d, err := Derive(ctx, asked, query, table)
	if err == nil && !asked.passing && ctx.Err() == nil { // a cancelled derivation may be incomplete
		m.keep(key, d)
	}
	return d, err
}

func clones(columns []*pb.Column) []*pb.Column {
	if columns == nil {
		return nil
	}
	all := make([]*pb.Column, len(columns))
	for i, c := range columns {
		all[i] = proto.CloneOf(c)
	}
	return all
}

// lasting notes when an answer may be another one the next time: that of a clock.
type lasting struct {
	Querier
	passing bool
}

// always begin questions whose answers follow from their words alone: how a query is parsed
// and printed, which columns it has over tables without rows, and what functions there are.
var always = []string{"SELECT json_serialize_sql(", "SELECT json_deserialize_sql(", "DESCRIBE ", "SELECT lower(function_name)"}

// Rows answers a question.
func (l *lasting) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	l.passing = l.passing || !slices.ContainsFunc(always, func(start string) bool { return strings.HasPrefix(query, start) })
	return l.Querier.Rows(ctx, query, args...)
}

func (m *Memo) find(key string) *Derivation {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.known[key]
}

func (m *Memo) keep(key string, d *Derivation) {
	size := 2*len(key) + len(d.Partial) + len(d.Combine) + len(d.Merge) + len(d.Whole)
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes += size; m.known == nil || m.bytes > maxRemembered {
		m.known, m.bytes = make(map[string]*Derivation), size
	}
	m.known[key] = d
}
