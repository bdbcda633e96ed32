package pyimports

import (
	"os/exec"
	"slices"
	"testing"
)

func TestParseModules_IgnoresStringLiterals(t *testing.T) {
	all := ParseModules([]string{"import a.b; import c\nx = '''\nimport d\ndef f(): pass'''\nasync def größe():\n  from ..e import g", "def f(:", "from x import *"})
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("there is no python3")
	}
	if m := all[0]; !slices.Equal(m.Imports, []string{"..", "a", "c"}) || m.Globals["größe"] != AsyncFunction || m.MayDefine("f") {
		t.Errorf("got %+v", m)
	}
	if all[1].IsParsed || !all[1].MayDefine("f") || !all[2].MayDefine("f") {
		t.Errorf("got %+v", all[1:])
	}
}
