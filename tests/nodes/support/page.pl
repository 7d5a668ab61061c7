# An HTTP server that returns the same page for every request.
use strict;
use warnings;
use IO::Socket::INET;

# PID 1 of a container ignores signals that have no handler.
$SIG{TERM} = sub { exit 0 };
$SIG{PIPE} = "IGNORE";
my $listener = IO::Socket::INET->new(LocalPort => 80, Listen => 128, ReuseAddr => 1) or die "port 80: $!";
while (1) {
    my $client = $listener->accept or next;
    while (my $line = <$client>) { last unless $line =~ /\S/ }
    print $client "HTTP/1.0 200 OK\r\n\r\nhere\n";
}
