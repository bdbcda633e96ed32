package page

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// itemTable is a job's table of items.
type itemTable struct {
	*pb.ItemTable
	All, UnlistedCounts string // item counts by state: All for all items, UnlistedCounts for the unlisted ones
	HasErrors           bool   // an item has an error, so the page shows this table first
	Workers             bool   // the listed items ran on more than one worker
}

// buildItemTable returns a job's table of items, or nil if the table would have no rows.
func buildItemTable(d *pb.JobDetail) *itemTable {
	t := &itemTable{ItemTable: d.GetItems()}
	if len(t.GetRows()) == 0 {
		return nil
	}

	counts := map[pb.ItemState]int64{}
	workers := map[string]bool{}
	for _, rest := range t.Unlisted {
		counts[rest.State] += rest.Items
	}
	t.UnlistedCounts = formatStateCounts(counts)

	for _, row := range t.Rows {
		counts[row.State]++
		workers[row.Worker] = true
		t.HasErrors = t.HasErrors || row.Error != "" || row.State == pb.ItemState_ITEM_STATE_FAILED
	}
	delete(workers, "")
	t.All = formatStateCounts(counts)
	t.Workers = len(workers) > 1
	return t
}

// formatStateCounts returns a text such as "2 failed, 598 done".
func formatStateCounts(counts map[pb.ItemState]int64) string {
	var parts []string
	for _, state := range protocol.ItemStatesInDisplayOrder {
		if n := counts[state]; n > 0 {
			parts = append(parts, formatInt(n)+" "+jobspec.EnumShortName(state))
		}
	}
	return strings.Join(parts, ", ")
}
