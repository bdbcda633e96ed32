package pg

import (
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// FuzzNames reads back the names that the driver has quoted, as a table and as a key.
func FuzzNames(f *testing.F) {
	f.Add("Sales", "Order")
	f.Add(`a"."b`, `", "`)
	f.Add(`"`, " x\n,.")
	f.Fuzz(func(t *testing.T, first, second string) {
		if first == "" || second == "" || strings.ContainsAny(first+second, "\x00&%") {
			return
		}
		want := TableName{{first, true}, {second, true}}
		if got := ParseTableName(quoteIdentifier(first) + "." + quoteIdentifier(second)); !slices.Equal(got, want) {
			t.Errorf("the table is %#v", got)
		}
		key := ResolveSinkURL(&pb.PostgresSink{Url: "postgres://db?key=" + quoteIdentifier(first) + ", " + quoteIdentifier(second)}).GetKey()
		if len(key) != 2 || ParseName(key[0]) != want[0] || ParseName(key[1]) != want[1] {
			t.Errorf("the key is %q", key)
		}
	})
}
