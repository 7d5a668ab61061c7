-- The client chooses the id, because a sequence could hand out the id of a lost commit again and hide the loss.
\set id random(1, 1000000000000000000)
INSERT INTO commits VALUES (:id);
\shell read -r now idle < /proc/uptime && echo :id $now >> $RECORD
