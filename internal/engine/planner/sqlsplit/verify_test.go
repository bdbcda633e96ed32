package sqlsplit

import (
	"testing"
)

func TestIsSafeTypeName(t *testing.T) {
	for name, want := range map[string]bool{
		"": true, "DECIMAL(18,3)[]": true, "TIMESTAMP WITH TIME ZONE": true, `"NULL"`: true,
		`STRUCT("a"");--'" MAP(VARCHAR, INT))`: true, `ENUM('it''s', ');"', '')`: true,
		"INT) FROM x(": false, "INT; DROP": false, "INT --": false, "INT /*": false, "INT, b INT": false,
		`ENUM(E'\'')); DROP --')`: false, `ENUM($$'$$)); DROP --')`: false, `"open`: false,
	} {
		if IsSafeTypeName(name) != want {
			t.Errorf("%q: want %t", name, want)
		}
	}
}
