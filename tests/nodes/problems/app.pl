# A web server, or a job if JOB is set. It has a fault while a file in /faults or the variable FAULT names that fault.
use strict;
use warnings;
# This comes before the slow import, so that the exit is immediate even on a busy machine.
BEGIN { if (-e "/faults/quit") { print "nothing to do\n"; exit 0 } }
use IO::Socket::INET;

$| = 1;
$SIG{TERM} = sub { exit 0 };
$SIG{PIPE} = $SIG{CHLD} = "IGNORE";

sub has { my ($fault) = @_; -e "/faults/$fault" || ($ENV{FAULT} // "") eq $fault }
sub crash { print "panic: no database\n"; exit 1 }
sub use_memory { my $memory = ""; vec($memory, 40 << 20, 8) = 1; undef $memory }

sleep($ENV{START_SECONDS} // 0);
if ($ENV{JOB}) {
    print "waiting for a lock\n" if has("hang");
    sleep 1 while has("hang");
    has("crash") ? crash() : exit 0;
}

my $address = has("loopback") ? "127.0.0.1" : "0.0.0.0";
my $listener = IO::Socket::INET->new(LocalAddr => $address, LocalPort => 80, Listen => 16, ReuseAddr => 1, Timeout => 1)
    or die "port 80: $!";
print "listening on $address\n";
open(my $ready, ">", "/tmp/ready");

my $children = 0;
while (1) {
    if (has("children") && $children < 10 && defined(my $pid = fork)) {
        sleep unless $pid;
        $children++;
    }
    crash() if has("crash") || has("slow-crash") && time - $^T > 32;
    if (has("quit")) { print "nothing to do\n"; exit 0 }
    if (has("deaf")) { print "the listener has died\n"; close $listener; sleep }
    use_memory() if has("memory");
    if (has("child-memory")) {
        if (!fork) { use_memory(); exit 0 }
        wait;
    }

    my $client = $listener->accept or next;
    while (my $line = <$client>) { last unless $line =~ /\S/ }
    if (has("drop")) { print "dropped a request\n"; next }
    print "error: no database\n" if has("errors");
    print $client "HTTP/1.0 ", has("errors") ? "500 Error" : "200 OK", "\r\nContent-Length: 0\r\n\r\n";
}
