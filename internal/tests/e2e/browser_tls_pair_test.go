//go:build linux && cgo

package e2e

import (
	"strings"
	"testing"
)

// One browser shows the pages of a client and of an operator, in a cluster with TLS and a standby.
func TestBrowser_FollowsRolesAndFailover(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in.txt": "a\n"})
	b, c := w.newBrowser(), newTLSPairCluster(w, false, "--data-root", w.dir)
	server := loopbackAddresses(c.ports[:2]...)
	w.extraEnv = append(w.extraEnv, "MILLRACE_SERVER="+server)
	leader := c.awaitLeader(0, 1)

	submit := func(role, name string, flags ...string) string {
		return c.submitAsync(append(append(clientTLSFlags(role), flags...), "--name", name, "--function", "same", "in.txt")...)
	}
	own := submit("client", "Weekly report", "--start-after", "1h")
	foreign := submit("operator", "Payroll", "--start-after", "1h")
	clientLink, operatorLink := c.startWebOnLoopback(clientTLSFlags("client")...), c.startWebOnLoopback(clientTLSFlags("operator")...)
	client := &clusterTab{b, c.cluster, clientLink, b.openLink(clientLink)}
	operator := &clusterTab{b, c.cluster, operatorLink, b.openLink(operatorLink)}

	b.step("Client", func() {
		const lacks = "!document.documentElement.outerHTML.includes(%q)"
		b.open(client.root)
		b.awaitText("#active", "Weekly report", foreign)
		b.awaitCondition(lacks, "Payroll")
		b.auditPage("client-home")
		client.search("payroll")
		b.awaitCondition(lacks, foreign)

		// The list has no link that leads nowhere, and the job's address explains why it shows nothing.
		b.open(client.root)
		b.awaitCondition(`!document.querySelector('a[href$="jobs/%s"]')`, foreign)
		client.openJob(foreign)
		b.awaitText("#problem", "another user")
		b.awaitCondition(lacks, "Payroll")

		b.open(client.root + "cluster")
		b.awaitText("#workers", "w1", "w2")
		b.awaitCondition("!document.querySelector('#workers button')")
		client.openJob(own)
		b.clickAction("pause")
		b.awaitText("main[data-state=paused]")
	})

	b.step("Operator", func() {
		b.open(operator.root)
		b.awaitText("#active", "Weekly report", "Payroll")
		b.open(operator.root + "cluster?q=w2")
		b.clickAction("cordon")
		b.awaitText("#worker-w2", "Cordoned")
		operator.openJob(foreign)
		b.clickAction("pause")
		b.awaitText("main[data-state=paused]")
	})

	b.step("Failover", func() {
		b.eval("window.isSameDocument = true")
		c.coordinators[leader].kill()
		c.awaitLeader(1 - leader)

		// The open page shows a change that only the new leader has seen, and its buttons reach that leader.
		b.must(c.operator.Resume(c.ctx, foreign))
		b.awaitText("#pause")
		b.awaitCondition("window.isSameDocument && document.querySelector('#offline').hidden")
		b.clickAction("cancel")
		b.awaitText("main[data-state=cancelled]")
		b.open(operator.root)
		b.awaitText("#attention", "w2It is cordoned")

		// The client's server has been idle, so its connection still leads to the old leader.
		done := submit("client", "After the failover")
		client.openJob(done)
		b.awaitText("main[data-state=done] #result", "a")
		client.openJob(own)
		b.clickAction("resume")
		b.awaitText("#pause")
		if log := c.coordinators[1-leader].log.String(); !strings.Contains(log, "who=client") {
			b.Errorf("the new leader has not audited the client:\n%s", log)
		}
	})
}
