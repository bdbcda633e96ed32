package cli

import "testing"

func TestUpKubernetes_NeedsServerAndPodTemplate(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for _, args := range []string{"", "millrace-main-worker", "--server millrace"} {
		w.want(w.run("", w.splitArgs("up kubernetes "+args)...), 2, "", "needs --server and the name of a PodTemplate")
	}
}
