package placement

import (
	"maps"
	"slices"
	"strings"

	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// FormatGroupCordon describes a cordoned group as "host node7" or "label disk=ssd,rack=7".
func FormatGroupCordon(group *facts.GroupCordon) string {
	if group.Host != "" {
		return "host " + group.Host
	}

	var pairs []string
	for _, name := range slices.Sorted(maps.Keys(group.Labels)) {
		pairs = append(pairs, name+"="+group.Labels[name])
	}
	return "label " + strings.Join(pairs, ",")
}
